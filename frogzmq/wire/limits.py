"""One table of the bounds on each message that another process may send.

A remote number is compared with its row here before it sizes anything. Sizes are in bytes, ``*_CHARS``
in characters, the rest are counts.
"""

from __future__ import annotations

HEAD_BYTES = 4  #: Head of every peer-to-peer frame 1: magic, protocol version, kind.
FRAMES = 2  #: Frames in one peer-to-peer message; a control message or a small chunk has one.
WHOLE_BYTES = 1 << 10  #: Chunks up to this size may stand in one frame with their header.
CHUNK_BYTES = 4 << 20  #: Largest payload of one chunk, whatever chunk size is configured.
CONTROL_BYTES = 256 << 10  #: Largest control message with its head; none that its model allows is larger.
CURVE_BYTES = 33  #: What encryption adds to a frame: command name, nonce, tag and flags (RFC 26).
FRAME_BYTES = CHUNK_BYTES + CURVE_BYTES
"""Largest single frame: the value of ``ZMQ_MAXMSGSIZE``, which counts bytes as they travel; libzmq cuts off a
sender of a larger one."""
DATAGRAM_BYTES = 64 << 10  #: Largest rank-to-peer datagram; one byte more is read, to see a longer one.
INLINE_BYTES = 32 << 10  #: Largest contribution or result inside a datagram; larger ones use the arena.
RUNS = 1 << 10  #: Places of the arena where one result may stand: ranks read each other's contributions.
JSON_PIECE_BYTES = 48 << 10  #: JSON in one datagram; longer JSON is split over several.
JSON_BYTES = 16 << 20  #: Largest JSON message on the local socket, all pieces together.
DESCRIPTOR_BYTES = 48 << 10  #: Canonical bytes of one op descriptor: uneven splits are in it.
POST_ROOM = DATAGRAM_BYTES - 64  #: Descriptor and inline payload of one Post together.
DIMS = 64  #: Dimensions of one tensor.
TENSOR_BYTES = 1 << 48  #: Largest contribution, result or lease that can be named.
WINDOW = 64  #: Ops of one group that a rank may have posted and not finished.
MEMBERS = 4096  #: Ranks listed in one message: the largest group.
RANKS = 1 << 16  #: Rank and part numbers are below this.
ENDPOINTS = 32  #: Endpoints in one list of a peer's identity.
ENDPOINT_CHARS = 128  #: One endpoint.
NAME_CHARS = 256  #: Names, versions, keys, error codes.
TEXT_CHARS = 4096  #: A reason or a group's options.
EXPLAIN_CHARS = 64 << 10  #: A text from the peer to its own rank: failures, notes, explanations.
PATH_CHARS = 4096  #: One file path.
SEGMENTS = 1024  #: Files of one arena.
WANT_ITEMS = 256  #: Chunks asked for in one ``Want``.
MESSAGE_ITEMS = 256  #: Messages named in one ``MessageSeen`` or ``MessageAsk``.
MESSAGE_WINDOW = 1 << 16  #: Messages announced from rank to rank and not taken yet; a rank's receives.
MESSAGES_UNREAD = 64  #: Messages inside datagrams on their way to a rank that it has not said it read.
MESSAGE_NUMBER = 1 << 40  #: Messages between two ranks are numbered below this.
DTYPE_CHARS = 24  #: Name of a message's element type.
PIECE_BYTES = 64 << 10  #: Bytes of a relayed connection in one message.
PIECE_WINDOW = 2 << 20  #: Bytes of one relayed connection and direction that may be on the way.
FILLER_CHARS = 96 << 10  #: Filler in one ``Filler``.
FILLER_BYTES = 8 << 20  #: Filler that one measurement sends each way.
HOSTS = 4096  #: Known hosts in a peer's table, including revoked and forgotten ones.
HOST_ROWS = 16  #: Host records in one ``HostRows``.
HOST_ENDPOINTS = 8  #: Addresses in one host record.
HOST_NAMES = 8  #: Former names in one host record.
HOST_NAME_CHARS = 96  #: One name in a host record: a host name and its suffix.
LINE_ROWS = 1024  #: Machines in a table of line rates; larger groups follow what was declared.
RECEIPT_ROWS = 1024  #: Parts that a machine gave, or ranks that got something else, in one ``OpReceipt``.
SYNC_BUCKETS = 64  #: Buckets of a replicated table; each has its own digest.
SYNC_ROWS = 512  #: Records sent in one step of anti-entropy, unless a single bucket has more.
MEMBERS_KNOWN = 1 << 15  #: Members that a peer keeps in its list.
MEMBER_ROWS = 512  #: Claims about members in one message of their own.
MEMBER_RIDERS = 16  #: Claims about members that ride along on a probe.
MEMBER_CARDS = 64  #: Members whose identity is asked for in one message.
WHY_CHARS = 160  #: Why somebody says that a member is gone.
DOUBT = 8  #: Highest score of a peer that doubts itself (Lifeguard).
DELAY_S = 100  #: Largest distance in the space of delays, in seconds.
KEY_CHARS = 1024  #: One key of a job's store.
VALUE_BYTES = 64 << 10  #: One value of a job's store.
STORE_KEYS = 1 << 16  #: Keys, waiting reads and queue entries that one machine holds for one round.
STORE_BYTES = 64 << 20  #: All values that one machine holds for one round of a job.
STORE_KEYS_PAGE = 16  #: Keys listed in one answer.
STORE_CALLS = 256  #: Calls of one local process to the store that may wait for an answer.
PARTICIPANTS = 128  #: Processes of one machine that take part in one job: launchers, or ranks that have none.
PLACES = 8  #: Addresses at which a launcher says that other machines may be.
PARTICIPANT_CHARS = 160  #: Why one of them left.
ROUND_PEERS = 1024  #: Machines in one round of a job.
JOB_ROWS = 1024  #: Job records (one per job and machine) in a peer's table.
JOB_LIFETIME_S = 300  #: Longest lifetime of a job record, in seconds.
JOB_DENIALS = 256  #: Denied machines listed in one job record.
TEAM_MEMBERS = 256  #: Processes of one team that a peer or a member knows of.
TEAM_DONORS = 8  #: Members that one which catches up fetches from.
TEAM_LOSSES = 4  #: Lost members that a heartbeat tells of.
TEAM_SPANS = 1024  #: Runs of samples in one member's batch, or that are left of an epoch.
TEAM_VIEWS = 64  #: Last memberships that a team's position remembers, to tell where two parts went apart.
TEAM_OFFER_BYTES = 64 << 20  #: Manifests in one answer of a donor.
WATCHED = 64  #: Other machines that a peer asks for reports while somebody looks.
NEWS_BYTES = 128 << 10  #: One machine's report and events, compressed.
NEWS_JSON_BYTES = 1 << 20  #: The same as JSON.
EVENTS_TOLD = 200  #: The last lines of its event log that a machine tells.
EVENT_CHARS = 400  #: Any text in a report or an event.


def clip(text: str, limit: int = TEXT_CHARS) -> str:
    """Shorten ``text`` to ``limit`` characters, with ``...`` at its end where something was cut."""
    return text if len(text) <= limit else text[: limit - 3] + "..."


def goes_inline(nbytes: int, descriptor_bytes: int) -> bool:
    """Whether a contribution travels in its ``Post``; a longer one uses the arena."""
    return nbytes <= INLINE_BYTES and nbytes + descriptor_bytes <= POST_ROOM
