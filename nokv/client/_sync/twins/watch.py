"""The watch of a blocking client. The twin for event loops is `AsyncWatch`.

A watch waits for several regions at once, and goes on while the program processes changes. So an asynchronous client
does this work, in one background thread for all watches of a blocking client (`watch_loop`). The thread starts
with the first watch.

- Changes pass between the threads in groups, so the cost of a change is small.
- If an exception such as KeyboardInterrupt ends a `next` that waits, no change is lost: the following `next` returns
  the changes.
- In the child of a fork, new watches get a new thread. Watches inherited from the parent raise WrongThreadError.
"""

import threading
import weakref
from collections.abc import Callable, Iterator
from datetime import datetime
from types import TracebackType
from typing import Any, Self

from nokv.client._sync.request_sender import RequestSender
from nokv.client.base.forks import Forkable, notice_fork, restart_after_fork
from nokv.client.deadline import block_deadline
from nokv.client.errors import UsageError, WrongThreadError
from nokv.client.key_range import KeyRange
from nokv.client.watching.delivery import Decode, Delivery
lazy from nokv.client._sync.twins.watch_loop import BackgroundLoop, BackgroundSource


class Watch[T](Iterator[T]):
    """The changes of a key range as they happen. Get one from `client.watch()`, and iterate over it in a `with` block.

    It never ends by itself. While the cluster cannot be reached, it waits. One thread at a time may use it, but any
    thread may close it.
    """

    def __init__(
        self,
        watches: BlockingWatches,
        make_source: Callable[[BackgroundLoop], BackgroundSource],
        delivery: Delivery[T],
    ) -> None:
        # Constant
        self._watches = watches
        self._make_source = make_source
        self._delivery = delivery

        # Set by the first use
        self._source: BackgroundSource | None = None

        self._closed = False

    def decoded(self, decode: Decode) -> Watch[Any]:
        """The same watch for a space. `decode` returns None for changes to leave out."""
        twin = Watch(self._watches, self._make_source, self._delivery.decoded(decode))
        twin._source = self._source
        return twin

    @property
    def position(self) -> int:
        """Every change up to this timestamp was returned. Pass it as `since` to continue later, or elsewhere.

        Raises:
            UsageError: the watch has not begun.
        """
        if self._source is None or not self._source.changes.position:
            raise UsageError("the watch has not begun: enter its with block, or read a change first")
        source = self._begun()
        # While changes are undelivered, the position lies just before them. In that case skip `source.position`, which
        # would wait for the background thread.
        return self._delivery.position(source.position() if self._delivery.is_empty else 0)

    def __enter__(self) -> Self:
        """Begin the watch. A watch without `since` has begun already.

        Raises:
            UsageError: `since` is no timestamp. HistoryChangedError: it is not from the history of this cluster.
            NokvError: the cluster cannot be reached.
        """
        source = self._begun()
        source.loop.submit(source.changes.begin()).result()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        """The next change. Nothing is lost if an exception ends the call.

        Raises:
            WatchCompactedError: garbage collection has removed the next changes.
            TimeoutError: no change arrived within the enclosing `nokv.deadline`.
            CodecError: a space cannot decode the change. NokvError: a retry cannot help.
        """
        while (found := self._delivery.take()) is None:
            commits = [] if self._closed else self._begun().take(block_deadline())
            if not commits:
                raise StopIteration
            self._delivery.add(commits)
        return found

    def request_progress(self) -> None:
        """Return a change of the kind "progress" within milliseconds, also without `progress=True`.

        To wait for everything that is committed now, call `now()` first, then iterate until `position` reaches that
        timestamp. Any thread may call this.
        """
        source = self._begun()
        source.loop.call_soon(source.changes.request_progress)

    def close(self) -> None:
        """End the watch. An iteration that waits in another thread ends, too."""
        notice_fork()
        self._closed = True
        if self._source is not None and self._source.loop is self._watches.background:
            self._source.loop.call_soon(self._source.changes.close)

    def _begun(self) -> BackgroundSource:
        notice_fork()
        if self._source is None:
            self._source = self._make_source(self._watches.started())
        elif self._source.loop is not self._watches.background:
            self._watches.check()
            raise WrongThreadError("another process began this watch: begin a new watch")
        return self._source


class BlockingWatches(Forkable):
    """Makes the watches of one client."""

    def __init__(self, _begin: object, sender: RequestSender, *_readers: object) -> None:
        """Only the twin for event loops needs `_begin` and `_readers`."""
        self._sender = sender
        self.begin_anew()
        restart_after_fork(self)
        sender.net.on_close(self._close)

    def begin_anew(self) -> None:
        """See Forkable. The thread belongs to the parent."""
        self.background: BackgroundLoop | None = None
        self._lock = threading.RLock()

    def check(self) -> None:
        """Check that the client can be used.

        Raises:
            ClientClosedError.
        """
        self._sender.net.check()

    def started(self) -> BackgroundLoop:
        """The background thread, which the first watch starts."""
        self.check()
        with self._lock:
            if self.background is None:
                self.background = BackgroundLoop(self._sender.config, self._sender.dial)
                weakref.finalize(self, self.background.stop)  # if the program does not close the client
            return self.background

    def watch(
        self, wanted: KeyRange, since: int | datetime | None, *, previous: bool, progress: bool, batches: bool
    ) -> Watch[Any]:
        """A new watch. Without `since` it begins at once, so that it misses nothing before its first use.

        Raises:
            NokvError: the cluster cannot be reached.
        """

        def source(background: BackgroundLoop) -> BackgroundSource:
            return background.source(wanted, since, previous=previous, progress=progress)

        watch = Watch[Any](self, source, Delivery(batches=batches))
        return watch.__enter__() if since is None else watch

    def _close(self, _timeout_s: float) -> None:
        background = self.background
        self.background = None
        if background is not None:
            background.stop()
