"""The full-screen terminal interface of ``frogzmq peek``, and its key bindings."""

from __future__ import annotations

from typing import ClassVar

from rich.console import Group, RenderableType
from rich.text import Text
from textual.app import App, ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import VerticalScroll
from textual.widgets import Footer, Static

from frogzmq.cli.monitor.details import render
from frogzmq.cli.monitor.feed import FabricFeed
from frogzmq.cli.monitor.relevance import shown_runs
from frogzmq.cli.monitor.text import SORT_KEYS, ViewChoice, draw, draw_details
from frogzmq.cli.runs.feed import RunFeed
from frogzmq.errors import FrogError
from frogzmq.fabric.client.peer_query import PeerQuery

RECENT_RUNS = 5
HELP = """\
Keys
  arrows, PgUp, PgDn, Home, End   Scroll
  s     Sort the machines by the next column
  j     Cycle through the jobs one at a time, then show all jobs
  m     Select the next machine: its links, GPUs, events and operations
  d     Show details: operations, processes, and the local peer's state
  Esc   Return to the overview of all jobs and machines
  q     Quit

Machine columns
  *                This machine
  CPU, mem, GPU    Utilization of the whole machine, and of its busiest GPU
  sent, received   The peer's traffic over the last 5 s, including headers
  uplink           Upload bandwidth, measured once a job has saturated it
  Sites            Machines that share a fast network and one uplink
  RTT              Round-trip time from this machine
  history          Send rate, one bar per second

Member columns
  samples/step     The member's share of the last global batch
  samples/s        The speed at which it computes gradients

Process columns (in the details)
  time waiting     Share of its time that the process waits for other ranks
  delayed others   Total time that other ranks waited for its contributions
"""


class PeekApp(App[FrogError]):
    """The Textual app. If the peer exits, ``run`` returns the resulting error."""

    ENABLE_COMMAND_PALETTE = False
    CSS = "VerticalScroll { scrollbar-size-vertical: 1; }"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("s", "sort", "sort"),
        Binding("j", "job", "job"),
        Binding("m", "machine", "machine"),
        Binding("d", "page('details')", "details"),
        Binding("question_mark,h,f1", "page('help')", "help"),
        Binding("escape", "overview", show=False),
        Binding("q", "quit", "quit"),
        Binding("ctrl+c", "quit", show=False, priority=True),
    ]

    def __init__(self, peer: PeerQuery, feed: FabricFeed, interval_s: float) -> None:
        super().__init__()
        self._peer = peer
        self._feed = feed
        self._runs = RunFeed(peer.directory)
        self._interval_s = interval_s
        self._choice = ViewChoice()
        self._page = ""  # "details", "help", or empty for the overview
        self.animation_level = "none"

    def compose(self) -> ComposeResult:
        yield VerticalScroll(Static())
        yield Footer()

    def on_mount(self) -> None:
        # Poll often. Reports are timestamped when they are read, so a delay would distort their ages.
        self.set_interval(0.2, self._feed.read)
        self.set_interval(self._interval_s, self._show)
        self._show()

    def _show(self) -> None:
        try:
            self.query_one(Static).update(self._content())
        except FrogError as error:
            self.exit(error)

    def _content(self) -> RenderableType:
        # If the peer has exited, `snapshot()` raises the error that ends the application.
        if self._page == "details" or self._peer.wait_for_exit(0):
            local_peer = render(self._peer.snapshot())
            return Group(draw_details(self._feed.read().overview(), self._choice), "", local_peer)
        if self._page == "help":
            return Text(HELP)
        overview = self._feed.read().overview()
        self._runs.keep_current()
        runs = shown_runs(self._runs.runs(overview), RECENT_RUNS)
        return draw(overview, self._choice, self.size.width - 1, runs)

    def action_page(self, page: str = "") -> None:
        self._page = "" if page == self._page else page
        self.query_one(VerticalScroll).scroll_home()
        self._show()

    def action_sort(self) -> None:
        self._choice.sort = _next_choice(self._choice.sort, list(SORT_KEYS))
        self.action_page()

    def action_job(self) -> None:
        jobs = self._feed.state.overview()["jobs"]
        self._choice.job = _next_choice(self._choice.job, ["", *(job["name"] for job in jobs)])
        self.action_page()

    def action_machine(self) -> None:
        machines = self._feed.state.overview()["machines"]
        self._choice.peer = _next_choice(self._choice.peer, ["", *(row["peer"] for row in machines)])
        self.action_page()

    def action_overview(self) -> None:
        self._choice = ViewChoice(self._choice.sort)
        self.action_page()


def _next_choice(current: str, choices: list[str]) -> str:
    """Return the choice after ``current``, wrapping around. Return the first if ``current`` is not listed."""
    return choices[(choices.index(current) + 1) % len(choices) if current in choices else 0]
