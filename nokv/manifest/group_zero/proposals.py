"""Proposes the commands of group 0 for which no client waits.

The log accepts only a limited number of proposals at a time. When that limit is reached, a client's request is refused
and the client retries. Commands without a client are instead kept here, and proposed as soon as the log accepts
proposals again.
"""

from collections.abc import Sequence
from typing import Final

from nokv.proto import control
from nokv.proto.frame import encode_body
from nokv.proto.ids import GROUP_ZERO
from nokv.workers.replica.proposals import Waiter
from nokv.workers.replica_host import ReplicaHost


class ControlProposals:
    """The commands that the leader of group 0 could not propose yet."""

    def __init__(self, host: ReplicaHost) -> None:
        self._host: Final = host
        self._replica: Final = host.replicas[GROUP_ZERO]
        self.deferred: dict[tuple[control.ControlCommand, bytes], Waiter | None] = {}
        """Commands that wait until group 0's log accepts more proposals, each with the address of its waiter."""

    def try_propose(self, command: control.ControlCommand) -> None:
        """Propose a command that is valid only now. If the log does not accept the command, it is dropped."""
        if self._replica.propose_control(encode_body(command), None):
            self._host.touch(self._replica)

    def propose(self, commands: Sequence[control.ControlCommand], waiter: Waiter | None = None) -> None:
        """Propose the deferred commands and then `commands`. Defer each command that the log does not accept.

        A replica that does not lead drops all commands. Losing a command is harmless: the condition that caused the
        command still holds, so the next leader proposes it again.

        `waiter` is a region leader that needs the result. Its command is deferred too. Relying on the region leader's
        retries would not be enough, because the log may be full at each retry.
        """
        if not (commands or self.deferred):
            return
        replica = self._replica
        address = waiter.address if waiter else b""
        wanted = self.deferred | {(command, address): waiter for command in commands}
        self.deferred = {
            (command, asker): waiting
            for (command, asker), waiting in wanted.items()
            if replica.leads and not replica.propose_control(encode_body(command), waiting)
        }
        if len(self.deferred) < len(wanted):
            self._host.touch(replica)
