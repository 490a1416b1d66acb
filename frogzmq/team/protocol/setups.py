"""Decides whether two members belong to the same experiment and the same run, and explains any difference.

A *setup* describes what a script trains. A *run* is identified by its initial state and the setup with which
it began. Heartbeats carry only digests of setups. A member attaches its setups when it sees a new
member, and again if one asks for them.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from pydantic import ValidationError

from frogzmq.base.advice import option
from frogzmq.base.text import list_some
from frogzmq.fabric.wire.limits import NAME_CHARS, TEAM_SETUP_BYTES, clip
from frogzmq.fabric.wire.messages.heartbeats import Experiment
from frogzmq.fabric.wire.team import Setup
from frogzmq.team.protocol.samples import first_difference, have_same_samples
from frogzmq.team.schedule import name_of

SCALE_TOLERANCE = 1e-4  # relative; the order of a sum depends on the processor and the number of threads
ROUNDED_SCALE_TOLERANCE = 0.01  # for scales that have been rounded to bfloat16
LISTED_DIFFERENCES = 4
FROZEN_MODE = "the option frozen"  # checkpoints store this name
PRECISION = "the training precision"
# Settings that members must agree on, but that say nothing about which run a checkpoint belongs to.
OPERATIONAL_SETTINGS = ("nnodes", "whole_batches", FROZEN_MODE)
# These do not begin a new run either. The dataset counts as data, and the others can depend on the machine.
_OTHER_FIELDS = ("dataset", "parts", PRECISION)
OVERFLOW_PREFIX = "the digest of the remaining"  # starts the name of the field for settings that do not fit
_POSITIONAL_FIELD = re.compile(r"(?P<key>part(?P<position>\d+))(?P<rest>[. ].*)?")
_FROZEN_PREFIX = "frozen: "  # starts the name of a field that lists digests of frozen parameters
_FROZEN_TOTAL = "the frozen base"
_FROZEN_LIST_BYTES = TEAM_SETUP_BYTES // 3
_DIGESTS_PER_FIELD = 16
_SCALED_DIGESTS_PER_FIELD = 8
_RANDOM_ADVICE = "random weights need the same seed and the same kind of CPU and system"
_QUANTIZED_ADVICE = "if their devices quantize differently, load a model that was saved after quantization"
_ADVICE = {  # by the last part of a field's name
    FROZEN_MODE: " (pass the same value on all members; load_model() changes its default to verify)",
    PRECISION: " (give all members the same bf16= and fp16=, or the same mixed_precision= or precision=)",
    "whole_batches": " (use one batch size, or whole_batches=False or --split-batches on all)",
    "enabled": " (in your own loop, to use a GradScaler on only some members, do not pass it to Team)",
}
_NUMBER = re.compile(r"\d+")


def make_setup(
    settings: dict[str, str], probe: dict[str, list[float]], seed: int, run_id: str = "", **fields: Any
) -> Setup:
    """Return a setup that fits in a heartbeat. If necessary, the last settings are replaced by a digest.

    ``fields`` has the other fields of the ``Setup``.
    """
    items = [(clip(name, NAME_CHARS), clip(value, NAME_CHARS)) for name, value in settings.items()]
    # These may differ within a run, so a digest must not cover them.
    separate = {name: value for name, value in items if name in OPERATIONAL_SETTINGS or _is_frozen(name)}
    items = [(name, value) for name, value in items if name not in separate]
    kept = len(items)
    while True:
        rest = items[kept:]
        # The count is part of the name so that the digest is ignored if one torch version has more options.
        digest = {f"{OVERFLOW_PREFIX} {len(rest)} of {len(items)} settings": name_of(rest)} if rest else {}
        listed = dict(items[:kept]) | digest | separate
        setup = Setup(settings=listed, probe=probe, seed=seed, run_id=run_id, **fields)
        if len(setup.model_dump_json().encode()) <= TEAM_SETUP_BYTES:
            return setup
        kept //= 2


def _is_frozen(field: str) -> bool:
    return field == _FROZEN_TOTAL or field.startswith(_FROZEN_PREFIX)


class MeanScale(NamedTuple):
    """The mean of the scales of 4-bit weights. Unlike the 4-bit values, it depends on the machine."""

    value: float
    is_rounded: bool = False

    def __str__(self) -> str:
        return f"~{self.value:.6g}" if self.is_rounded else f"{self.value:.6g}"

    def matches(self, text: str) -> bool:
        """Return whether ``text``, another ``MeanScale`` as a string, is equal within the tolerance."""
        return _same_scale(str(self), text)


def _same_scale(ours: str, theirs: str) -> bool:
    tolerance = ROUNDED_SCALE_TOLERANCE if "~" in ours + theirs else SCALE_TOLERANCE
    try:
        return ours == theirs or math.isclose(
            float(ours.lstrip("~")), float(theirs.lstrip("~")), rel_tol=tolerance
        )
    except ValueError:
        return False


def frozen_fields(
    digests: Mapping[str, str], scales: Mapping[str, MeanScale] | None = None
) -> dict[str, str]:
    """Return settings that identify a frozen base, given the digest of each of its parameters by name.

    One field covers the whole base. The others only serve to name a parameter that differs, and list as many
    as fit. ``layers.7.weight`` is listed as ``7=DIGEST`` in a field for ``layers.*.weight``.

    The digest of a 4-bit parameter covers only its values. Its entry in ``scales`` is appended as ``*SCALE``.
    """
    entries: dict[str, list[str]] = {}
    for name, digest in digests.items():
        entry = f"{','.join(_NUMBER.findall(name))}={name_of(digest)[:6]}"
        if scales and name in scales:
            entry += f"*{scales[name]}"
        entries.setdefault(_NUMBER.sub("*", name), []).append(entry)
    fields = {_FROZEN_TOTAL: f"{len(digests)} parameters with the digest {name_of(sorted(digests.items()))}"}
    if scales:
        values, are_rounded = zip(*scales.values(), strict=True)
        fields[_FROZEN_TOTAL] += f"*{MeanScale(sum(values) / len(values), any(are_rounded))}"
    size = 0
    for pattern, listed in entries.items():
        count = _SCALED_DIGESTS_PER_FIELD if any("*" in item for item in listed) else _DIGESTS_PER_FIELD
        for start in range(0, len(listed), count):
            name = f"{_FROZEN_PREFIX}{pattern} {start}"
            text = " ".join(listed[start : start + count])
            size += len(name.encode()) + len(text)
            if size <= _FROZEN_LIST_BYTES and max(len(name), len(text)) <= NAME_CHARS:
                fields[name] = text
    return fields


def _frozen_digests(setup: Setup) -> dict[str, str]:
    """Return the digests that ``frozen_fields`` has listed, by parameter name."""
    digests = {}
    for field, text in setup.settings.items():
        if field.startswith(_FROZEN_PREFIX):
            pattern = field.removeprefix(_FROZEN_PREFIX).rpartition(" ")[0]
            for entry in text.split():
                numbers, _, digest = entry.partition("=")
                name = pattern
                for number in numbers.split(","):
                    name = name.replace("*", number, 1)
                digests[name] = digest
    return digests


def _same_digest(ours: str, theirs: str) -> bool:
    """Compare two texts of the form ``DIGEST`` or ``DIGEST*SCALE``.

    The two forms cannot be compared with each other. Older checkpoints have the first for 4-bit weights too,
    and other fields tell a quantized model from a plain one.
    """
    our_digest, _, our_scale = ours.partition("*")
    their_digest, _, their_scale = theirs.partition("*")
    if bool(our_scale) != bool(their_scale):
        return True
    return our_digest == their_digest and _same_scale(our_scale, their_scale)


def frozen_differences(ours: Setup, theirs: Setup) -> list[str]:
    there = _frozen_digests(theirs)
    names = [
        name for name, text in _frozen_digests(ours).items() if not _same_digest(text, there.get(name, text))
    ]
    our_total, their_total = ours.settings.get(_FROZEN_TOTAL), theirs.settings.get(_FROZEN_TOTAL)
    if names:
        advice = _QUANTIZED_ADVICE if "*" in there[names[0]] else _RANDOM_ADVICE
        remedy = option(
            'load the same weights on all members, or pass frozen="share" on all of them if none streams '
            "weights",
            "load the same weights on all members",
        )
        return [f"the base models differ in the frozen parameter {list_some(names, 1)} ({remedy}; {advice})"]
    if our_total and their_total and not _same_digest(our_total, their_total):
        return [f"{_FROZEN_TOTAL} is {our_total} here, but {their_total} there"]
    return []


def part_label(name: str, settings: Mapping[str, str]) -> str:
    """Return how messages refer to an argument of ``Team``, or to one of its fields.

    A positional argument has a key such as ``part3``, which appears nowhere in the user's script. The field
    ``part3.gamma`` therefore becomes ``StepLR.gamma (argument 3 of Team)``. ``settings`` has the class.
    """
    match = _POSITIONAL_FIELD.fullmatch(name)
    if match is None or match["key"] not in settings:
        return name
    outermost_class = settings[match["key"]].partition("(")[0]
    return f"{outermost_class}{match['rest'] or ''} (argument {match['position']} of Team)"


def field_label(name: str, settings: Mapping[str, str]) -> str:
    """Return the ``part_label`` for a message that quotes the field's value, which may be the class."""
    match = _POSITIONAL_FIELD.fullmatch(name)
    if match and not match["rest"]:
        return f"argument {match['position']} of Team"
    return part_label(name, settings)


def differences(ours: Setup, theirs: Setup, ignored: Sequence[str] = ()) -> list[str]:
    """Describe each field that both setups have and in which they differ."""
    found = frozen_differences(ours, theirs) + [
        f"{field_label(name, ours.settings)} is {value} here, but {theirs.settings[name]} there"
        + _ADVICE.get(name.rpartition(".")[2], "")
        for name, value in ours.settings.items()
        if theirs.settings.get(name, value) != value and not (name in ignored or _is_frozen(name))
    ]
    if name := first_difference(ours.probe, theirs.probe):
        found.append(f"the data differs in {name}")
    elif name := first_difference(ours.augmented, theirs.augmented):
        found.append(
            f"the data differs in {name}, even with the same seed for the augmentation (if the machines only "
            "augment differently, install the same library versions, or augment with the dataset's own "
            "generator)"
        )
    return found


def changed_settings(new: Setup, old: Setup) -> list[str]:
    """Describe the settings in which a script differs from that of an earlier run."""
    return [
        f"{field_label(name, new.settings)} was {old.settings[name]}, and is now {value}"
        for name, value in new.settings.items()
        if old.settings.get(name, value) != value
        and not (name in (*OPERATIONAL_SETTINGS, *_OTHER_FIELDS) or _is_frozen(name))
    ]


@dataclass(frozen=True)
class Conflict:
    """Why another member cannot be in this member's team."""

    differences: list[str]
    other_run: bool  # the scripts match, but the states come from different runs
    other_samples: bool = False

    def __str__(self) -> str:
        return list_some(self.differences, LISTED_DIFFERENCES, "; ")


class SetupRegistry:
    """The setups that this member knows, by digest."""

    def __init__(self) -> None:
        self._setups: dict[str, Setup] = {}
        self._encoded: dict[str, bytes] = {}
        self._differences: dict[tuple[str, str, tuple[str, ...]], list[str]] = {}

    def add(self, setup: Setup | None) -> str:
        """Register a setup and return its digest, which is empty for None."""
        if setup is None:
            return ""
        for digest, known in self._setups.items():
            if known is setup:
                return digest
        encoded = setup.model_dump_json().encode()
        digest = name_of(encoded)
        self._setups[digest] = setup
        self._encoded[digest] = encoded
        return digest

    def add_encoded(self, encoded: bytes) -> None:
        """Register a setup from another member. A malformed one stays unknown, so its sender is ignored."""
        digest = name_of(encoded)
        if digest not in self._setups:
            try:
                self._setups[digest] = Setup.model_validate_json(encoded)
            except ValidationError:
                return
            self._encoded[digest] = encoded

    def get(self, digest: str) -> Setup:
        return self._setups[digest]

    def encoded(self, digest: str) -> bytes:
        return self._encoded[digest]

    def missing(self, run: Experiment) -> list[str]:
        """Return the digests in a heartbeat whose setups are not known."""
        return [digest for digest in (run.setup, run.run_setup) if digest and digest not in self._setups]

    def retain(self, experiments: Iterable[Experiment]) -> None:
        """Forget the setups that none of these heartbeats refers to."""
        used = {digest for run in experiments for digest in (run.setup, run.run_setup)}
        for digest in self._setups.keys() - used:
            del self._setups[digest], self._encoded[digest]
        self._differences = {key: found for key, found in self._differences.items() if used >= {*key[:2]}}

    def conflict(self, ours: Experiment, theirs: Experiment) -> Conflict | None:
        """Compare two members whose setups are known.

        Members that began at step 0 with matching scripts always merge, even from different initial weights.
        A state from a checkpoint merges only with its own run, or with members that have taken no step.
        A run that began in the members' common launch merges with any of their states.
        """
        found = self._compare(ours.setup, theirs.setup, ())
        if found:
            is_same = have_same_samples(self._setups[ours.setup], self._setups[theirs.setup])
            return Conflict(found, other_run=False, other_samples=not is_same)
        our_code, their_code = self._setups[ours.setup].code, self._setups[theirs.setup].code
        if files := [name for name, digest in our_code.items() if their_code.get(name, digest) != digest]:
            return Conflict([f"{name} differs" for name in files], other_run=False)
        if self._is_one_launch(ours, theirs):
            return None
        if self._refuses_earlier_run(ours, theirs) or self._refuses_earlier_run(theirs, ours):
            return Conflict(["the later one had --new"], other_run=True)
        if not (ours.origin and theirs.origin and (ours.resumed or theirs.resumed)):
            return None
        found = self._compare(ours.run_setup, theirs.run_setup, OPERATIONAL_SETTINGS)
        if ours.origin != theirs.origin:
            found = [*found, "the initial weights or optimizer state differ"]
        return Conflict(found, other_run=True) if found else None

    def _run_of(self, member: Experiment) -> Setup:
        """Return the setup with which a member's run began. Before the first step, that is its script's."""
        return self._setups[member.run_setup if member.origin and member.run_setup else member.setup]

    def _is_one_launch(self, ours: Experiment, theirs: Experiment) -> bool:
        """Return whether both runs began at the same point of one launch, or one began in the current one."""
        began_in = [self._run_of(member).training_id for member in (ours, theirs) if member.run_setup]
        current = self._setups[ours.setup].training_id
        if current and current == self._setups[theirs.setup].training_id and current in began_in:
            return True
        return len(began_in) == 2 and began_in[0] == began_in[1] != ""

    def _refuses_earlier_run(self, member: Experiment, other: Experiment) -> bool:
        """Return whether ``member`` has begun with ``--new``, and ``other`` has the state of another run."""
        own, theirs = self._run_of(member), self._run_of(other)
        if not (own.is_new or self._setups[member.setup].is_new) or not other.origin:
            return False
        # Without `--on`, each machine has its own launch, and they may not have met before their first step.
        have_begun_together = theirs.is_new and not (member.resumed or other.resumed)
        return own.run_id != theirs.run_id and not have_begun_together

    def _compare(self, ours: str, theirs: str, ignored: tuple[str, ...]) -> list[str]:
        if ours == theirs or not (ours and theirs):  # a format-1 checkpoint has no setup
            return []
        key = ours, theirs, ignored
        if key not in self._differences:
            self._differences[key] = differences(self._setups[ours], self._setups[theirs], ignored)
        return self._differences[key]
