"""Turns raw results into the tables and the chart of the documentation."""

import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

from comparison_lab import FAULT_AFTER_STEP, WARM_UP_STEPS
from comparison_records import Results, Run

TOLERANCE = 0.15


class Row(NamedTuple):
    """One comparison. ``case``, ``rival_system`` and ``system`` select its runs."""

    workload: str
    machines: int
    rival: str
    case: str
    rival_system: str = "gloo"
    system: str = "frogzmq"


AUTOCAST_CASES = (("autocast on two", 2, "1 Gbit/s"), ("autocast on four", 4, "300 Mbit/s"))
ROWS = (
    *(
        Row(f"{workload}, autocast, {rate}†", machines, rival, case, rival_system, system)
        for case, machines, rate in AUTOCAST_CASES
        for workload, system in (("DDP", "frogzmq"), ("Team", "team"))
        for rival, rival_system in (("Gloo", "gloo"), ("Gloo, lossy bf16 hook", "gloo:bf16"))
    ),
    Row("DDP, Seattle and New York, `shard`", 3, "Gloo", "bucket views", system="shard"),
    Row("DDP, Seattle and New York, `faithful`", 3, "Gloo", "bucket views", system="faithful"),
    Row("Team, equal speeds, 1 Gbit/s†", 4, "DDP", "equal", system="team"),
    Row("Team, unequal speeds†", 4, "DDP", "unequal", system="team"),
    Row("Team, unequal speeds†", 4, "DDP, tuned batches", "unequal", "gloo:balanced", "team"),
    Row("Team, 30 steps, one killed†", 3, "`torchrun`", "killed", "torchrun", "team"),
    Row("Team, 30 steps, one silent†", 3, "`torchrun`", "silent", "torchrun", "team"),
    Row("DDP, two homes", 2, "Gloo", "two homes"),
    Row("DDP, four homes", 4, "Gloo", "four homes"),
    Row("DDP, two buildings", 4, "Gloo", "two buildings"),
    Row("8-bit DDP, four homes", 4, "`fp16_compress_hook`", "four homes", "gloo:fp16", "frogzmq:8-bit"),
    Row("4-bit DDP, four homes", 4, "PowerSGD on Gloo", "four homes", "gloo:powersgd", "frogzmq:4-bit"),
    Row("FSDP with LoRA, 200 Mbit/s", 2, "Gloo", "fsdp", "gloo-tuned"),
    Row("DDP, 1 Gbit/s", 2, "Gloo", f"lan {12800 << 10}"),
    Row("4-byte all-reduce, 1 Gbit/s", 2, "Gloo", "lan 4"),
    Row("64 MiB all-reduce, 10 Gbit/s", 2, "Gloo", f"lan {64 << 20}"),
)
# The README shows some of these comparisons, in words that need no legend: first a chart, and later a table.
CHART_ROWS = (
    Row("DDP with bf16 autocast, at 1 Gbit/s*", 2, "Gloo", "autocast on two"),
    Row("A team with bf16 autocast, at 1 Gbit/s*", 2, "Gloo", "autocast on two", system="team"),
    Row("DDP with bf16 autocast, at 1 Gbit/s*", 2, "Gloo's lossy bf16 hook", "autocast on two", "gloo:bf16"),
    Row(
        "A team with bf16 autocast, at 1 Gbit/s*",
        2,
        "Gloo's lossy bf16 hook",
        "autocast on two",
        "gloo:bf16",
        "team",
    ),
    Row("A small model with DDP, on home internet", 4, "Gloo", "four homes"),
    Row("A team of fast and slow machines, on a LAN*", 4, "DDP with equal batches", "unequal", system="team"),
    Row("30 steps in which a machine is killed*", 3, "a restart by torchrun", "killed", "torchrun", "team"),
    Row("A team of equal machines, on a LAN*", 4, "DDP", "equal", system="team"),
    Row("Summing a 64 MiB tensor, on a 10 Gbit/s LAN", 2, "Gloo", f"lan {64 << 20}"),
)
SUMMARY_ROWS = (
    Row("A team of fast and slow machines", 4, "DDP, tuned batches", "unequal", "gloo:balanced", "team"),
    Row("DDP on home internet", 2, "Gloo", "two homes"),
    Row("DDP with 0.2 MB of gradients, cities 35 ms apart", 3, "Gloo", "bucket views", system="faithful"),
    Row("FSDP with LoRA, 200 Mbit/s", 2, "Gloo", "fsdp", "gloo-tuned"),
)
# `tools/benchmarks/finetune_bench.py` measures these step times. They are from docs/benchmarks.md.
LORA_GLOO_STEP_S = 3.79
LORA_TEAM_STEP_S = 3.66
CHART_NOTE = """All machines and networks are emulated on one computer, without a GPU.
LoRA is one run, and the others are medians. *A sleep stands in for the computation."""
LOSSY_LABELS = {
    "gloo": "Exact, over Gloo",
    "gloo:fp16": "`fp16_compress_hook` over Gloo",
    "gloo:powersgd": "PowerSGD over Gloo",
    "team:bf16": 'A team with `exchange="bf16"`',
    "frogzmq:8-bit": "`quantized`, 8 bits",
    "frogzmq:4-bit": "`quantized`, 4 bits",
    "frogzmq:powersgd": "PowerSGD over frogzmq",
}


def table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    heading, *body = ["| " + " | ".join(map(str, cells)) + " |" for cells in (header, *rows)]
    return "\n".join([heading, "|" + "---|" * len(header), *body])


def with_spread(values: Sequence[float], digits: int = 2) -> str:
    return f"{median(values):.{digits}f} ({min(values):.{digits}f}-{max(values):.{digits}f})"


def distinct(texts: Iterable[str]) -> str:
    return ", ".join(dict.fromkeys(texts))


def agrees(new: Sequence[float], published: Sequence[float]) -> bool:
    """Return whether the new median is within the published spread, or close to the published median."""
    is_close = abs(median(new) / median(published) - 1) <= TOLERANCE
    return is_close or min(published) <= median(new) <= max(published)


class Report:
    """The results of all experiments in a directory."""

    def __init__(self, directory: Path) -> None:
        paths = sorted(directory.glob("*.json"))
        self.results = [Results.model_validate_json(path.read_text()) for path in paths]
        self.rows = self.measured(ROWS)

    def measured(self, rows: Iterable[Row]) -> list[Row]:
        return [row for row in rows if self.runs(row.case, row.system)]

    def runs(self, case: str, system: str) -> list[Run]:
        runs = (run for results in self.results for run in results.runs)
        return [run for run in runs if (run.case, run.system) == (case, system)]

    def median_s(self, case: str, system: str) -> str:
        return f"{median(run.seconds for run in self.runs(case, system)):#.3g}"

    def ratios(self, case: str, rival_system: str, system: str) -> list[float]:
        """Return the rival's time divided by the system's, for each repeat."""
        pairs = zip(self.runs(case, rival_system), self.runs(case, system), strict=True)
        return [rival.seconds / ours.seconds for rival, ours in pairs]

    def speedups(self, row: Row) -> list[float]:
        return self.ratios(row.case, row.rival_system, row.system)

    def origin(self) -> str:
        return distinct(
            f"Commit `{results.versions.commit}`, {results.processor}, {results.versions.cores} cores."
            for results in self.results
        )

    def summary(self) -> str:
        rows = [
            (row.workload, row.machines, row.rival, with_spread(self.speedups(row)))
            for row in self.measured(SUMMARY_ROWS)
        ]
        return table(["Workload", "Machines", "Rival", "Speedup (range)"], rows)

    def times(self) -> str:
        rows = []
        for row in self.rows:
            times = [self.median_s(row.case, system) for system in (row.rival_system, row.system)]
            rows.append((row.workload, row.machines, row.rival, *times, with_spread(self.speedups(row))))
        return table(["Workload", "Machines", "Rival", "Rival (s)", "frogzmq (s)", "Speedup (range)"], rows)

    def founding(self) -> str:
        rows = []
        for case, setting in (("no bucket views", "Off"), ("bucket views", "On")):
            for system in ("gloo", "shard", "faithful"):
                runs = self.runs(case, system)
                ratios = [] if system == "gloo" else self.ratios(case, "gloo", system)
                times = with_spread([run.seconds for run in runs], 1)
                speedups = ", ".join(f"{ratio:.2f}" for ratio in ratios)
                hashes = distinct(f"`{digest[:8]}`" for run in runs for digest in run.parameter_hashes)
                losses = distinct(f"{run.loss:.6f}" for run in runs)
                rows.append((setting, f"`{system}`", times, speedups, hashes, losses))
        header = [
            "Bucket views",
            "System",
            "Time (s)",
            "Speedup by campaign",
            "Parameter hash",
            "Held-out loss",
        ]
        return table(header, rows)

    def pauses(self) -> str:
        index = FAULT_AFTER_STEP - WARM_UP_STEPS
        rows = []
        for fault in ("killed", "silent"):
            by_system = [self.runs(fault, system) for system in ("torchrun", "team")]
            times = [with_spread([run.step_times_s[index] for run in runs], 1) for runs in by_system]
            rows.append((fault.capitalize(), *times))
        return table(["Machine", "Interrupted step with `torchrun` (s)", "In a team (s)"], rows)

    def lossy(self) -> str:
        rows = []
        for system, label in LOSSY_LABELS.items():
            step = with_spread([run.seconds for run in self.runs("four homes", system)])
            rows.append((label, step, ", ".join(f"{run.loss:.3f}" for run in self.runs("loss", system))))
        return table(["Gradients", "Step (s)", "Held-out loss by seed"], rows)

    def fsdp(self) -> str:
        rows = []
        for system, label in (
            ("gloo-tuned", "Gloo with `reshard_after_forward=False`"),
            ("frogzmq", "frogzmq"),
        ):
            runs = self.runs("fsdp", system)
            start = with_spread([run.start_s for run in runs], 1)
            hashes = distinct(f"`{digest}`" for run in runs for digest in run.parameter_hashes)
            rows.append((label, start, f"{median(run.sent_mb for run in runs):.0f}", hashes))
        return table(["FSDP2", "Start (s)", "Sent per step (MB)", "Adapter hash"], rows)

    def cpu(self) -> str:
        rows = []
        for nbytes, label in ((8 << 20, "8 MiB, 1 Gbit/s"), (64 << 20, "64 MiB, 10 Gbit/s")):
            costs = [self.runs(f"lan {nbytes}", system)[0].cpu_s for system in ("gloo", "frogzmq")]
            rows.append((label, *(f"{cost / nbytes * 1e9:.1f}" for cost in costs)))
        return table(["All-reduce", "CPU seconds per GB on both machines: Gloo", "frogzmq"], rows)

    def fill(self, page: str) -> str:
        """Replace what follows each ``<!-- comparison:NAME -->`` in a page with that method's table."""

        def generated(match: re.Match[str]) -> str:
            return f"{match[1]}\n{self.origin()}\n\n{getattr(self, match[2])()}\n\n<!-- end -->"

        return re.sub(r"(<!-- comparison:(\w+) -->).*?<!-- end -->", generated, page, flags=re.DOTALL)

    def bars(self) -> dict[str, float]:
        """Return the chart's speedups by label."""
        lora = "Float32 LoRA with the Trainer, on home internet\n4 machines, compared with Gloo"
        bars = {lora: LORA_GLOO_STEP_S / LORA_TEAM_STEP_S}
        for row in self.measured(CHART_ROWS):
            label = f"{row.workload}\n{row.machines} machines, compared with {row.rival}"
            bars[label] = median(self.speedups(row))
        return bars

    def draw(self, path: Path) -> None:
        from matplotlib.figure import Figure

        bars = self.bars()
        figure = Figure(figsize=(8, 6), layout="constrained")
        axes = figure.subplots()
        for label, speedup in bars.items():
            axes.barh(label, speedup, height=0.6, color="#7fc4a0" if speedup > 1 else "#e8a87c")
            axes.text(0.04, label, f"{speedup:.2f}", va="center", fontweight="bold")
        axes.invert_yaxis()
        axes.axvline(1, color="black", linewidth=0.8, linestyle="--")
        axes.set_xticks([0, 1, 2], ["0", "1: the same speed", "2"])
        axes.tick_params(axis="y", length=0)
        axes.spines[["top", "right"]].set_visible(False)
        figure.suptitle("frogzmq's speedup, on emulated machines", fontweight="bold")
        figure.supxlabel(CHART_NOTE, fontsize="small")
        figure.savefig(path, dpi=110)
