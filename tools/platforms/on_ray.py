"""Runs the schedulers guide's Ray script on a real Ray cluster, and kills one of its tasks.

Ray contacts other hosts even with its usage statistics off. The sandbox has no route out, and these attempts
are also turned off: the report goes to a mock, a bootstrap file skips the clouds' metadata services, and a
node takes its address from its host name instead of from the route to a public name server.
"""

from __future__ import annotations

from pathlib import Path

from environments import Environment
from nodes import ADDRESSES, Nodes, guide_block
from processes import JobError

HEAD = f"{ADDRESSES['node1']}:6379"
VARIABLES = {
    "RAY_ADDRESS": HEAD,
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_USAGE_STATS_REPORT_URL": f"http://{ADDRESSES['login']}:8000",
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    "AWS_EC2_METADATA_DISABLED": "true",
    "TPU_NAME": "none",
    "TPU_WORKER_ID": "0",
    "RAY_raylet_start_wait_time_s": "120",
    "RAY_worker_niceness": "0",  # on a busy machine, the tasks would starve
}
# Runs a script or Ray's command, which the variables above would limit to one node.
WITH_CLUSTERS = """
import runpy, socket, sys
from ray._private import ray_constants, services
services.node_ip_address_from_perspective = lambda *_: socket.gethostbyname(socket.gethostname())
ray_constants.ENABLE_RAY_CLUSTER = True
del sys.argv[0]
if sys.argv[0] == "ray":
    runpy.run_module("ray.scripts.scripts", run_name="__main__")
else:
    runpy.run_path(sys.argv[0], run_name="__main__")
"""
PYTHON = 'python "$HOME/with_clusters.py"'


class OnRay:
    """The checks of the ``ray`` job. ``findings`` lists what passed."""

    def __init__(self, environment: Environment, logs: Path) -> None:
        self._nodes = Nodes(Path(environment.python()[0]), logs)
        self.findings: list[str] = []

    def _start_ray(self) -> None:
        nodes = self._nodes
        nodes.variables |= VARIABLES
        (nodes.home / "ray_bootstrap_config.yaml").write_text("{}")
        (nodes.home / "with_clusters.py").write_text(WITH_CLUSTERS)
        nodes.start("login", f"python -m http.server -b {ADDRESSES['login']} -d /run/local 8000", "reports")
        nodes.run("node1", f"{PYTHON} ray get-auth-token --generate")
        options = "--disable-usage-stats --num-cpus 1 --num-gpus 0 --object-store-memory 100000000"
        for node, role in {"node1": "--head --include-dashboard false", "node2": f"--address {HEAD}"}.items():
            command = f"{PYTHON} ray start {role} --node-ip-address {ADDRESSES[node]} {options}"
            if nodes.start(node, command, node).wait(300):
                raise JobError(f"Ray did not start on {node}.")
        self.findings.append(f"{nodes.run('node1', f'{PYTHON} ray --version')}, with two nodes.")

    def run(self) -> None:
        nodes = self._nodes
        self._start_ray()
        (nodes.project / "launch.py").write_text(guide_block("python", "ray.init"))
        driver = nodes.start("node1", f"{PYTHON} launch.py", "driver")
        victim = nodes.wait_for_steps(2)[0]
        self.findings.append("The guide's tasks train as one team.")

        nodes.run(victim["host"], f"kill -KILL {victim['pid']}")
        nodes.wait_until("a replacement", lambda: len(nodes.reports()) == 3)
        nodes.wait_for_steps(2)
        self.findings.append("It continues after one task is killed, and Ray's retry rejoins it.")

        nodes.let_finish()
        nodes.wait_until("the end of the driver", lambda: driver.poll() is not None)
        if driver.returncode:
            raise JobError(f"The driver exited with code {driver.returncode}.")
        self.findings.append(nodes.check_results(2))
