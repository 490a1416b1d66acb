"""Upper bounds on the messages that another process may send.

Every number received from another process is checked against its limit before it is used as a size. The
constants are limits even if their names do not start with ``MAX_``. Sizes are in bytes, ``*_CHARS`` limits
are in characters, ``*_S`` limits are in seconds, and the rest are counts.
"""

from __future__ import annotations

HEAD_BYTES = 4  #: Size of the prefix of every peer-to-peer message: magic, protocol version and kind.
FRAMES = 2  #: Frames in one peer-to-peer message. A control message or a small chunk has one.
SINGLE_FRAME_BYTES = 1 << 10  #: Largest chunk payload that may share a frame with its header.
CHUNK_BYTES = 4 << 20  #: Largest chunk payload, regardless of the configured chunk size.
CONTROL_BYTES = 256 << 10  #: Largest control message, including its prefix. Every valid message fits.
CURVE_BYTES = 33  #: Overhead of CURVE encryption per frame: command name, nonce, tag and flags (RFC 26).
FRAME_BYTES = CHUNK_BYTES + CURVE_BYTES
"""Largest frame after encryption. This is the value of ``ZMQ_MAXMSGSIZE``, so libzmq disconnects a sender
that exceeds it.
"""
DATAGRAM_BYTES = 64 << 10
"""Largest datagram between a rank and its peer. Receivers read one extra byte to detect oversized datagrams.
"""
INLINE_BYTES = 32 << 10  #: Largest contribution or result inside a datagram. Larger ones use the arena.
RESULT_EXTENTS = 1 << 10
"""Extents (byte ranges of the arena) that one result may consist of. A result has several extents if the rank
reads the contributions of other local ranks in place.
"""
JSON_FRAGMENT_BYTES = 48 << 10  #: JSON in one datagram. Longer messages are fragmented.
JSON_BYTES = 16 << 20  #: Largest JSON message on the local socket, after reassembly.
DESCRIPTOR_BYTES = 48 << 10  #: Largest encoded operation descriptor, including uneven split sizes.
POST_BODY_BYTES = DATAGRAM_BYTES - 64
"""Combined size of the descriptor and the inline payload of a ``Post``."""
DIMS = 64  #: Dimensions of one tensor.
TENSOR_BYTES = 1 << 48  #: Largest contribution, result or lease.
OPS_IN_FLIGHT = 64  #: Posted but unfinished operations per rank and group.
GROUP_RANKS = 4096  #: Ranks listed in one message, which is also the largest group size.
RANKS = 1 << 16  #: Exclusive upper bound on rank numbers and part numbers.
ENDPOINTS = 32  #: Endpoints in each endpoint list of an ``Identity``.
ENDPOINT_CHARS = 128  #: Length of an endpoint.
NAME_CHARS = 256  #: Length of a name, version, key or error code.
TEXT_CHARS = 4096  #: Length of a reason or an error message.
EXPLAIN_CHARS = 64 << 10  #: Length of an error, note or explanation that a peer sends to a local rank.
PATH_CHARS = 4096  #: Length of a file path.
SEGMENTS = 1024  #: Shared-memory files (segments) in one arena.
WANT_ITEMS = 256  #: Chunks requested in one ``Want``.
LISTED_HASHES = 2048  #: Digests in one ``ContributionHash``, and hashes in one ``Have``.
CHUNK_BLOCKS = 128  #: Blocks of one sparse chunk.
MESSAGE_ITEMS = 256  #: Message numbers in one ``MessageAck`` or ``MessageAckRequest``.
MESSAGE_WINDOW = 1 << 16
"""Point-to-point messages between two ranks that are announced but not yet received. Also the number of
pending receives per rank.
"""
MESSAGES_UNREAD = 64  #: Inline messages sent to a rank that it has not yet acknowledged.
MESSAGE_NUMBER = 1 << 40  #: Exclusive upper bound on the numbers of point-to-point messages.
DTYPE_CHARS = 24  #: Length of the dtype name of a point-to-point message.
RELAY_PAYLOAD_BYTES = 64 << 10  #: Payload of one relay message.
RELAY_WINDOW_BYTES = 2 << 20  #: Bytes in flight per relayed connection and direction.
FILLER_CHARS = 96 << 10  #: Length of the test data in one ``Filler``.
FILLER_BYTES = 8 << 20  #: Test data that one path check sends in each direction.
CALL_BYTES = 160 << 10  #: Body of a call between two processes, and of its reply.
CALL_TIMEOUT_S = 3600.0  #: Longest timeout of a call.
PENDING_CALLS = 1024  #: Calls that the processes of one machine have in flight.
CALLS_PER_CALLER = 64  #: Calls from one machine that a process handles at the same time.
SERVICES = 1024  #: Services that the processes of one machine provide.
JOB_WORKERS = 128  #: Machines that one remote launch addresses.
SHARES = 64  #: Shared paths of one remote launch, and also its shared models.
RECIPE_ENTRIES = 64  #: Digests in the recipe of a launch.
RECIPE_NAME_CHARS = 64  #: Length of a name in it.
RECORDED_FILES = 4096  #: Digests of files in a checkpoint's record.
INSTRUCTION_BYTES = 32 << 10  #: A remote launch's arguments, environment variables and other settings.
LISTED_JOBS = 256  #: Jobs in one request to a worker, or in one reply.
UNFETCHED_JOBS = 2000  #: Jobs whose unfetched results or logs a worker keeps. It then refuses new jobs.
QUEUED_JOBS = 4000  #: Jobs that one keeper stores.
SWEEP_LINES = 1000  #: Lines of arguments in one sweep.
RETRIES = 20  #: Further attempts of a queued job.
QUEUE_OWNERS = 128  #: Launching machines whose turns in the queue a worker remembers.
DEVICES = 64  #: Accelerators of one worker.
LOG_BYTES = 96 << 10  #: A job's output in one reply from a worker.
LOG_TIMES = 1024  #: Times of that output.
UNFINISHED_FILES = 20  #: Named files that a running job was writing while they were read.
HOSTS = 4096  #: Known hosts in a peer's table, including revoked and forgotten ones.
ENROLLMENT_ADDRESSES = 200  #: Hosts in one ``Enroll``, and addresses of others in one ``Introduction``.
HOST_ROWS = 16  #: Host records in one ``HostRecords``.
HOST_ENDPOINTS = 8  #: Addresses in one host record.
HOST_NAMES = 8  #: Former names in one host record.
HOST_NAME_CHARS = 96  #: Length of a name in a host record, including its suffix.
BANDWIDTH_ROWS = 1024  #: Machines in a bandwidth table. Larger groups use the declared bandwidths.
RECEIPT_ROWS = 1024  #: Entries in each list of an ``OpDigests``.
SYNC_BUCKETS = 64  #: Buckets of a replicated table; each has its own digest.
SYNC_ROWS = 512  #: Records sent in one step of anti-entropy, unless a single bucket has more.
CLUSTER_MEMBERS = 1 << 15  #: Members in a peer's member list.
MEMBER_ROWS = 512  #: Membership updates in one ``News`` or ``Share``.
PIGGYBACKED_UPDATES = 16  #: Membership updates piggybacked on one probe or ack.
REQUESTED_IDENTITIES = 64  #: Members whose identity is requested in one ``AskCards``.
MEMBER_REASON_CHARS = 160  #: Length of the reason in a membership update.
WORST_HEALTH_SCORE = 8  #: Highest (worst) local health score of a peer, as in SWIM's Lifeguard extension.
COORDINATE_S = 100  #: Largest magnitude of a Vivaldi network coordinate, in seconds.
KEY_CHARS = 1024  #: Length of a key in a job's key-value store.
VALUE_BYTES = 64 << 10  #: Size of a value in a job's key-value store.
KEY_VALUE_KEYS = 1 << 16  #: Keys, blocked reads and queue entries that one machine stores for one round.
KEY_VALUE_BYTES = 64 << 20  #: Total size of the values that one machine holds for one round.
KEY_VALUE_PAGE = 16  #: Keys listed in one store reply.
MAX_PENDING_CALLS = 256  #: Pending store calls per local process.
PARTICIPANTS = 128  #: Participants per machine and job: launchers, or ranks that run without one.
MAX_JOB_ADDRESSES = 8  #: Addresses of other machines that a participant may list when it joins a job.
PARTICIPANT_CHARS = 160  #: Length of the reason why a participant left.
ROUND_PEERS = 1024  #: Machines in one rendezvous round.
JOB_ROWS = 1024  #: Job records (one per job and machine) in a peer's table.
JOB_LIFETIME_S = 300  #: Longest lifetime of a job record, in seconds.
JOB_DENIALS = 256  #: Denied machines listed in one job record.
TEAM_MEMBERS = 256  #: Processes of one team that a peer or a member tracks.
TEAM_DONORS = 8  #: Members (donors) from which a joining member fetches the training state.
TEAM_LOSSES = 4  #: Failed members listed in one heartbeat.
TEAM_SPANS = 1024  #: Ranges of samples in one member's batch, or in the remainder of an epoch.
TEAM_SETUP_BYTES = 32 << 10  #: JSON that describes what a member's script trains.
TEAM_SUSPECT_RANGES = 64  #: Ranges of samples that are suspected of having crashed a member.
TEAM_BAD_SAMPLES = 256  #: Samples that a team skips because loading them crashes.
TEAM_METRICS_BYTES = 32 << 10  #: JSON of the metrics in one heartbeat.
TEAM_VIEWS = 64
"""Recent views (agreed memberships) recorded in a team's ``Position``. They are used to find where the two
sides of a network partition diverged.
"""
TEAM_OFFER_BYTES = 64 << 20  #: Total size of the manifests in one reply from a donor.
TEAM_METRICS = 32  #: Metrics of a job that are monitored in addition to its loss.
METRIC_NAME_CHARS = 64  #: Length of a monitored metric's name.
SUMMARY_ENTRIES = 32  #: Machines, and departures of members, in a ``TeamSummary``.
CURVE_POINTS = 256  #: Points in the downsampled history of one metric.
MONITORED_MACHINES = 64  #: Other machines that a peer polls for reports while it is being monitored.
MACHINE_UPDATE_BYTES = 128 << 10  #: Compressed size of one machine's report and events.
MACHINE_UPDATE_JSON_BYTES = 1 << 20  #: Uncompressed size of one machine's report and events.
REPORTED_EVENTS = 200  #: Most recent event log entries that a machine sends with its report.
EVENT_CHARS = 400  #: Length of any text in a report or an event.
REQUESTED_CHUNKS = 256  #: Chunks of the store that one fetch has requested from one machine at a time.
CHUNK_NUMBERS = 8192  #: Entries in each list of chunk numbers of a ``ContentStatus``.
OTHER_RECEIVERS = 16  #: Machines listed in one ``ContentStatus`` as fetching the same content.
HOLDINGS = 128  #: Entries of one machine's store that are gossiped. Others are found by asking the machine.
HOLDINGS_RECORDS = 1024  #: Machines whose holdings a peer keeps.
LABEL_CHARS = 200  #: Length of the label of stored content.
CHUNK_FRAGMENT_BYTES = 60 << 10  #: Bytes of a store chunk in one datagram.
LISTED_CHUNKS = 1 << 17  #: Chunks in one ``FetchChunks`` or ``OfferChunks``.
FETCH_SOURCES = 256  #: Machines that a process names for one fetch.


def clip(text: str, limit: int = TEXT_CHARS) -> str:
    """Truncate ``text`` to ``limit`` characters. A truncated text ends in ``...``."""
    return text if len(text) <= limit else text[: limit - 3] + "..."


def fits_inline(nbytes: int, descriptor_bytes: int) -> bool:
    """Whether a contribution fits inside its ``Post`` datagram. Otherwise it is passed through the arena."""
    return nbytes <= INLINE_BYTES and nbytes + descriptor_bytes <= POST_BODY_BYTES
