"""The drills. Each prints what it measured, and fails where a sum, a sample or a parameter is wrong."""

from __future__ import annotations

import os
import random
import signal
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Annotated, Any

import psutil
import typer

from frogzmq.errors import ConfigError
from frogzmq.workbench.campaign.systems import TrainingName
from frogzmq.workbench.drills.log import Exercise, StepRecord, history, verify
from frogzmq.workbench.drills.squad import Squad, Told
from frogzmq.workbench.lab.emulator import LabError
from frogzmq.workbench.lab.lab import Lab, end_on_signals
from frogzmq.workbench.lab.layout import Layout, load_layout
from frogzmq.workbench.lab.main import LayoutName

FAULTS = ("kill", "peer", "cut", "sleep")
DRILLS = (*FAULTS, "split", "join", "speeds", "power", "churn", "diloco")
INNER_S = {"text": 0.3, "digits": 0.05}  # a step of DiLoCo: four machines need less of two cores
PHASE_STEPS = 60
AWAY_S = 30.0
SAMPLE_S = 0.002  # slept for each sample, unless a drill is about speeds
COMPUTE_BOUND = 16  # for speeds, computing takes so many times as long as all else in a step


def team(
    drill: Annotated[str, typer.Argument(metavar="DRILL", help=f"One of: {', '.join(DRILLS)}.")],
    layout: LayoutName = "gigabit",
    training: Annotated[str, typer.Option(metavar="NAME", help="What to train: text or digits.")] = "text",
    times: Annotated[int, typer.Option(min=1, help="How often kill, peer, cut or sleep strikes.")] = 20,
    minutes: Annotated[float, typer.Option(min=0.5, help="How long churn lasts.")] = 60.0,
    every: Annotated[
        tuple[float, float], typer.Option(metavar="LEAST MOST", help="Seconds between two events of churn.")
    ] = (10.0, 20.0),
    verbose: Annotated[bool, typer.Option("--verbose", help="Print all that the members say.")] = False,
) -> None:
    """Train a Team while machines die, join or differ in speed, as in: frogzmq lab team kill"""
    for value, allowed in ((drill, DRILLS), (training, ("text", "digits"))):
        if value not in allowed:
            raise ConfigError(f"{value!r} is not known; allowed: {', '.join(allowed)}")
    drills = Drills(load_layout(layout), "text" if training == "text" else "digits", verbose)
    if len(drills.layout.hosts) < 3:
        raise ConfigError(f"drills need three machines or more, and {layout} has {len(drills.layout.hosts)}")
    end_on_signals()
    if drill in FAULTS:
        drills.faults(drill, times)
    elif drill == "churn":
        drills.churn(60 * minutes, every)
    else:
        getattr(drills, drill)()


def _gaps(turns: Sequence[StepRecord]) -> list[float]:
    return [later.at - turn.at for turn, later in pairwise(turns)]


def _inner_steps(squad: Squad, what: str) -> None:
    """Say how all machines but the last fare during the next steps."""
    since = len(squad.told)

    def steps() -> list[list[Told]]:
        inner = [told for told in squad.told[since:] if told.kind == "inner"]
        return [[told for told in inner if told.host == host] for host in squad.hosts[:-1]]

    squad.until("inner steps", lambda: min(map(len, steps())) > PHASE_STEPS)
    gaps = [later.at - told.at for each in steps() for told, later in pairwise(each)]
    waited_s = max(each[-1].value.waited_s - each[0].value.waited_s for each in steps())
    print(
        f"{what}: the others make {len(gaps) / sum(gaps):.2f} steps/s each, the longest takes "
        f"{max(gaps):.2f} s, and they wait {waited_s:.2f} s"
    )


@dataclass(frozen=True)
class Drills:
    layout: Layout
    training: TrainingName
    verbose: bool

    @contextmanager
    def _squad(self, **exercise: Any) -> Iterator[Squad]:
        with (
            tempfile.TemporaryDirectory(prefix="frogzmq-") as folder,
            Lab(self.layout, f"team-{os.getpid()}") as lab,
            closing(
                Squad(lab, Path(folder), Exercise(self.training, **exercise), verbose=self.verbose)
            ) as squad,
        ):
            for knobs in squad.knobs:
                knobs.sample_s = SAMPLE_S
            yield squad
            if not squad.exercise.inner_steps:
                print(verify(squad.turns))

    def faults(self, fault: str, times: int) -> None:
        """Strike each machine in turn in the middle of a backward pass, and bring it back."""
        usual = list[float]()
        struck = list[float]()
        with self._squad(alone="wait", least=2) as squad:  # a machine by itself would outrun the others
            squad.start(*squad.hosts)
            for number in range(times):
                victim = number % len(squad.hosts)
                usual += _gaps(squad.steps(2, victim))
                struck.append(self._strike(squad, fault, victim))
            squad.steps(1, 0)
            step_s = median(usual)
            print(
                f"{fault}, {times} times: a step takes {step_s:.2f} s; the one that is struck ends "
                f"{median(struck) - step_s:.2f} s later (median), at most {max(struck) - step_s:.2f} s; "
                "no survivor restarted or lost a step"
            )

    def _strike(self, squad: Squad, fault: str, victim: int) -> float:
        """How long the step that was struck took on the slowest survivor."""
        squad.knobs[victim].armed = True
        at = squad.hear(victim, "backward").at
        step = max(turn.step for turn in squad.turns if turn.host == victim)
        if fault == "kill":
            squad.kill(victim)
        elif fault == "peer":
            os.kill(squad.peer(victim), signal.SIGKILL)
        else:
            squad.signal(victim, signal.SIGSTOP if fault == "sleep" else 0)
            squad.cut(victim)
            squad.pause(at + AWAY_S - time.monotonic())
            squad.cut(None)
            squad.signal(victim, signal.SIGCONT)
        squad.until("the step", lambda: squad.turns[-1].step > step)
        if fault == "kill":
            squad.start(victim)
        back = squad.steps(1, victim)[0].step
        squad.until(
            "all to tell", lambda: len({t.host for t in squad.turns if t.step >= back}) == len(squad.hosts)
        )
        counting = {turn.lineage for turn in history(squad.turns)}
        took = []
        for host in set(squad.hosts) - {victim}:
            turns = [turn for turn in squad.turns if turn.host == host and turn.step >= step]
            if any(turn.step != n or turn.lineage not in counting for n, turn in enumerate(turns, step)):
                raise LabError(f"{squad.names[host]} has lost a step after step {step}")
            took.append(_gaps(turns)[0])
        return max(took)

    def split(self) -> None:
        """Cut the first machine off until both parts have made steps of their own."""
        with self._squad() as squad:
            squad.start(*squad.hosts)
            squad.steps(2, 0)
            since = len(squad.told)
            squad.cut(0)
            squad.steps(3, 0, members=1)
            squad.steps(3, 1, members=len(squad.hosts) - 1)
            squad.cut(None)
            squad.steps(20, 0)
            for told in squad.told[since:]:
                if told.kind == "said" and "apart" in told.value:
                    print(f"{squad.names[told.host]} | {told.value}")

    def join(self) -> None:
        """The first machine comes with nothing: while the others only compute, then beside their steps."""
        with self._squad(least=len(self.layout.hosts) - 1) as squad:
            squad.start(*squad.hosts[1:])
            for knobs in squad.knobs[1:]:
                knobs.busy = 4
            usual = median(_gaps(squad.steps(4, 1)))
            squad.pause(usual / 4)  # the others end that step, too
            squad.start(0)
            began = squad.hear(0, "begins").at
            has = squad.hear(0, "said", "has the state")
            print(f"while the others compute step 5, {has.at - began:.1f} s after its start: {has.value}")
            squad.pause(1.0)
            for knobs in squad.knobs:
                knobs.busy = 0
            together = squad.steps(4, 0)
            print(f"it is in step {together[0].step}")
            print(f"a step takes {usual:.1f} s without it, {median(_gaps(together)):.1f} s with it")
            squad.kill(0)
            before = squad.steps(1, 1)[0]
            squad.start(0)
            squad.steps(1, 1)
            gaps = _gaps([turn for turn in squad.turns if turn.host == 1 and turn.step >= before.step])
            print(f"steps while it joins beside them, and its first: {', '.join(f'{s:.1f}' for s in gaps)} s")

    def speeds(self) -> None:
        """Equal speeds; then the same training at 4 : 2 : 1 : 1, and after 8 steps the other way round."""
        size = len(self.layout.hosts)
        batch = 96
        with self._squad(least=size, batch=batch, samples=15 * batch, epochs=1) as squad:
            squad.start(*squad.hosts)
            bare = median(_gaps(squad.steps(6, 0)))
            print(f"equal speeds: a step takes {bare:.2f} s; held-out loss {squad.finish():.6f}")
        with self._squad(least=size, batch=batch, samples=15 * batch, epochs=1) as squad:
            ratios = [4, 2, *[1] * (size - 2)]
            ideal = COMPUTE_BOUND * bare
            print(f"slowed to {ideal:.1f} s a step together; equal shares allow {size / sum(ratios):.0%}")
            squad.start(*squad.hosts)
            for order, count in ((ratios, 8), (ratios[::-1], 7)):
                for knobs, ratio in zip(squad.knobs, order, strict=True):
                    knobs.sample_s = ideal * sum(ratios) / ratio / batch
                turns = squad.steps(count, 0)
                print(
                    f"speeds {' : '.join(map(str, order))}: the first machine takes "
                    f"{', '.join(str(turn.share) for turn in turns)} of {batch} samples; the last three "
                    f"steps reach {ideal / median(_gaps(turns)[-3:]):.0%} of the sum of the speeds"
                )
            print(f"held-out loss {squad.finish():.6f}")

    def power(self) -> None:
        """One run undisturbed; in another all machines are killed at once, and come back one by one."""
        with self._squad(epochs=2) as squad:
            squad.start(*squad.hosts)
            print(f"undisturbed: held-out loss {squad.finish():.6f}")
        with self._squad(epochs=2, checkpoint=5) as squad:
            squad.start(*squad.hosts)
            squad.until("step 13", lambda: squad.turns and squad.turns[-1].step >= 13)
            squad.kill(*squad.hosts)
            squad.pause(0.5)
            since = len(squad.turns)
            order = random.sample(squad.hosts, len(squad.hosts))
            for host in order:
                squad.start(host)
                squad.pause(1.5)
            loss = squad.finish()
            print(
                f"all killed after step {squad.turns[since - 1].step}, with a checkpoint every 5; started as "
                f"{', '.join(squad.names[host] for host in order)}: goes on after step "
                f"{squad.turns[since].step - 1}; held-out loss {loss:.6f}"
            )

    def diloco(self) -> None:
        """The last machine becomes ten times slower, is killed, and comes back with nothing."""
        total = 5 * PHASE_STEPS * len(self.layout.hosts)
        with self._squad(batch=16, inner_steps=total) as squad:
            last = squad.hosts[-1]
            for knobs in squad.knobs:
                knobs.sample_s = INNER_S[self.training] / 16
            squad.start(*squad.hosts)
            _inner_steps(squad, "undisturbed")
            squad.knobs[last].sample_s *= 10
            _inner_steps(squad, "one is ten times slower")
            squad.kill(last)
            _inner_steps(squad, "it is killed")
            squad.knobs[last].sample_s /= 10
            squad.start(last)
            _inner_steps(squad, "it comes back")
            loss = squad.finish()
            trained = [told.value.batch for told in squad.told if told.kind == "inner"]
            hashes = {told.value for told in squad.told if told.kind == "parameters"}
            if len(hashes) != 1 or len(set(trained)) != total:
                raise LabError(f"{len(set(trained))} of {total} batches were trained; parameters: {hashes}")
            print(
                f"all {total} batches were trained, {len(trained) - total} twice; {len(squad.running)} "
                f"machines end with the same bits; held-out loss {loss:.4f}"
            )

    def churn(self, seconds: float, every: tuple[float, float]) -> None:
        """Kill and start machines at random. The first one stays, so that a leak would show there."""
        rng = random.Random(1)
        events = 0
        memory = list[tuple[int, int]]()
        with self._squad() as squad:
            squad.start(0)
            squad.steps(1, 0)
            squad.start(*squad.hosts[1:])
            end = time.monotonic() + seconds
            while time.monotonic() < end:
                squad.pause(rng.uniform(*every))
                host = rng.choice(squad.hosts[1:])
                (squad.kill if host in squad.running else squad.start)(host)
                events += 1
                last = next(turn for turn in reversed(squad.turns) if turn.host == 0)
                memory.append((last.memory, psutil.Process(squad.peer(0)).memory_info().rss))
            squad.start(*(set(squad.hosts) - squad.running.keys()))
            squad.steps(2, 0)
            print(f"{events} kills and joins; the longest step took {max(_gaps(history(squad.turns))):.1f} s")
            for name, sizes in zip(("member", "peer"), zip(*memory, strict=True), strict=True):
                quarters = [sizes[len(sizes) * n // 4 :][: len(sizes) // 4 + 1] for n in range(4)]
                listed = ", ".join(f"{median(quarter) / 1e6:.0f}" for quarter in quarters)
                print(f"MB of the first {name}, by quarters of the time: {listed}")
            for host in squad.hosts:
                squad.running.pop(host).terminate()
            squad.until(
                "peers to end", lambda: not squad.arenas() and not any(map(squad.lab.pids, squad.hosts))
            )
            print("no process and no shared memory is left")
