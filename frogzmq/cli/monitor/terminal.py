"""``frogzmq peek`` on a terminal: the full screen, and its keys."""

from __future__ import annotations

from typing import ClassVar

from rich.console import RenderableType
from rich.text import Text
from textual.app import App, ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import VerticalScroll
from textual.widgets import Footer, Static

from frogzmq.cli.monitor.feed import FabricFeed
from frogzmq.cli.monitor.text import SORTS, ViewChoice, draw
from frogzmq.cli.query import PeerQuery
from frogzmq.cli.view import render
from frogzmq.errors import FrogError

HELP = """\
keys
  arrows, PgUp, PgDn, Home, End   scroll
  s     sort machines by the next column
  j     the next job alone; then all again
  m     the next machine: its links, GPUs and events, and what it observed
  d     details of this machine's peer: addresses, members, memory, counters
  Esc   back to everything
  q     quit

columns
  *                this machine
  CPU, mem, GPU    of the whole machine; the busiest GPU
  sent, received   by its peer in the last 5 s, headers included
  uplink           what its line takes, once a job has filled it
  RTT              round trip from this machine
  history          what it sent, a bar a second
  waits            the part of its time that a process waits for others
  was waited for   how much later than the others' its contributions came
"""


class PeekApp(App[FrogError]):
    """Ends with the error where the peer has gone."""

    ENABLE_COMMAND_PALETTE = False
    CSS = "VerticalScroll { scrollbar-size-vertical: 1; }"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("s", "sort", "sort"),
        Binding("j", "job", "job"),
        Binding("m", "machine", "machine"),
        Binding("d", "page('details')", "details"),
        Binding("question_mark,h,f1", "page('help')", "help"),
        Binding("escape", "everything", show=False),
        Binding("q", "quit", "quit"),
        Binding("ctrl+c", "quit", show=False, priority=True),
    ]

    def __init__(self, peer: PeerQuery, feed: FabricFeed, interval_s: float) -> None:
        super().__init__()
        self._peer = peer
        self._feed = feed
        self._interval_s = interval_s
        self._choice = ViewChoice()
        self._page = ""
        self.animation_level = "none"

    def compose(self) -> ComposeResult:
        yield VerticalScroll(Static())
        yield Footer()

    def on_mount(self) -> None:
        self.set_interval(0.2, self._feed.read)  # a report's age counts from when it is read
        self.set_interval(self._interval_s, self._show)
        self._show()

    def _show(self) -> None:
        try:
            self.query_one(Static).update(self._content())
        except FrogError as error:
            self.exit(error)

    def _content(self) -> RenderableType:
        if self._page == "details" or self._peer.pause(0):  # a peer that has gone: asking it says so
            return render(self._peer.snapshot())
        if self._page == "help":
            return Text(HELP)
        return draw(self._feed.read().overview(), self._choice, self.size.width - 1)

    def action_page(self, page: str = "") -> None:
        self._page = "" if page == self._page else page
        self.query_one(VerticalScroll).scroll_home()
        self._show()

    def action_sort(self) -> None:
        self._choice.sort = _after(self._choice.sort, list(SORTS))
        self.action_page()

    def action_job(self) -> None:
        jobs = self._feed.state.overview()["jobs"]
        self._choice.job = _after(self._choice.job, ["", *(job["name"] for job in jobs)])
        self.action_page()

    def action_machine(self) -> None:
        machines = self._feed.state.overview()["machines"]
        self._choice.peer = _after(self._choice.peer, ["", *(row["peer"] for row in machines)])
        self.action_page()

    def action_everything(self) -> None:
        self._choice = ViewChoice(self._choice.sort)
        self.action_page()


def _after(present: str, choices: list[str]) -> str:
    return choices[(choices.index(present) + 1) % len(choices) if present in choices else 0]
