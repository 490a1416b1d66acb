"""Runs the schedulers guide's ``sbatch`` script on a real Slurm, which preempts one task and then all."""

from __future__ import annotations

from pathlib import Path

from environments import Environment
from nodes import SHARED, Nodes, guide_block
from processes import JobError

COMPUTE_NODES = ("node1", "node2")
SETTINGS = {
    "ClusterName": "platforms",
    "SlurmctldHost": "login",
    "SlurmUser": "root",
    "AuthInfo": "socket=/run/local/munge.socket,cred_expire=10",  # a requeued job waits for that expiry
    "StateSaveLocation": "/run/local",
    "SlurmctldPidFile": "/run/local/slurmctld.pid",
    "SlurmdPidFile": "/run/local/slurmd.pid",
    "SlurmdSpoolDir": "/run/local",
    "SlurmdParameters": "config_overrides",
    "ProctrackType": "proctrack/linuxproc",  # cgroups would outlive the sandbox
    "TaskPlugin": "task/none",
    "SelectType": "select/linear",
    "SchedulerParameters": "sched_interval=2,batch_sched_delay=0",
    "PreemptType": "preempt/partition_prio",
    "PreemptMode": "REQUEUE",
    "MailProg": "/bin/true",
    "MpiDefault": "none",
}
LAYOUT = """NodeName=node[1-2] CPUs=1
PartitionName=spare Nodes=ALL PriorityTier=1 Default=YES
PartitionName=urgent Nodes=ALL PriorityTier=2 PreemptMode=OFF
"""


class OnSlurm:
    """The checks of the ``slurm`` job. ``findings`` lists what passed."""

    def __init__(self, environment: Environment, logs: Path) -> None:
        self._nodes = Nodes(Path(environment.python()[0]), logs)
        self.findings: list[str] = []

    def _start_slurm(self) -> None:
        nodes = self._nodes
        settings = "".join(f"{name}={value}\n" for name, value in SETTINGS.items())
        (SHARED / "slurm.conf").write_text(settings + LAYOUT)
        nodes.variables["SLURM_CONF"] = str(SHARED / "slurm.conf")
        nodes.run("login", f"mungekey --create --keyfile {SHARED}/munge.key")
        files = " ".join(f"--{kind}-file /run/local/munge.{kind}" for kind in ("pid", "log", "seed"))
        for node in ("login", *COMPUTE_NODES):
            nodes.run(node, f"munged --key-file {SHARED}/munge.key --socket /run/local/munge.socket {files}")
            nodes.start(node, "slurmctld -D" if node == "login" else "slurmd -D", node)
        nodes.wait_until(
            "two idle nodes", lambda: self._login("sinfo -h -p spare -t idle -o %D || true") == "2"
        )
        self.findings.append(f"{self._login('sinfo --version')}, with two nodes.")

    def _login(self, line: str) -> str:
        return self._nodes.run("login", line)

    def _preempt(self, *nodes: str) -> str:
        """Take the nodes for an urgent job, and return its ID once it is running."""
        job = self._login(f"sbatch --parsable -p urgent -w {','.join(nodes)} --wrap 'sleep infinity'")
        self._nodes.wait_until("the urgent job", lambda: self._login(f"squeue -h -j {job} -t running"))
        return job

    def run(self) -> None:
        nodes = self._nodes
        self._start_slurm()
        (nodes.project / "train.sh").write_text(guide_block("bash", "#SBATCH"))
        array = self._login("sbatch --parsable train.sh")
        nodes.wait_for_steps(2)
        self.findings.append("The guide's array trains as one team.")
        view = self._login(f"srun --overlap --jobid {array} frogzmq peek --once")
        if "digits" not in view:
            raise JobError(f"`frogzmq peek` does not show the team:\n{view}")

        urgent = self._preempt("node1")
        nodes.wait_for_steps(1)
        self._login(f"scancel {urgent}")
        nodes.wait_for_steps(2)
        self.findings.append("It continues while one task is preempted, and that task rejoins.")

        urgent = self._preempt(*COMPUTE_NODES)
        last_step = max(report["step"] for report in nodes.reports())
        self._login(f"scancel {urgent}")
        resumed_at = min(report["first_step"] for report in nodes.wait_for_steps(2))
        if resumed_at < last_step:
            raise JobError(f"The team was preempted at step {last_step}, but resumed at step {resumed_at}.")
        self.findings.append(
            f"Both tasks were preempted after step {last_step}, and resumed at {resumed_at}."
        )

        nodes.let_finish()
        nodes.wait_until("the end of the array", lambda: not self._login("squeue -h"))
        states = self._login(f"squeue -h -r -t all -j {array} -o %T").split()
        if states != ["COMPLETED"] * 2:
            raise JobError(f"The tasks ended as {states}.")
        self.findings.append(nodes.check_results(2))
