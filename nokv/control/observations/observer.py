"""The interface of the observers. A scheduler sees only one `ClusterView`, so an observer remembers earlier views and
adds its conclusions to the present view.

The planner (nokv.control.planner) calls its observers in a fixed order. Each sees the additions of the earlier ones.
"""

from abc import ABC, abstractmethod

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView
from nokv.control.execution.operations import OperationPlan
from nokv.control.work import Work


class Observer(ABC):
    """Times are monotonic milliseconds."""

    @abstractmethod
    def begin(self) -> None:
        """Forget what is out of date when this node becomes the leader of group 0."""

    @abstractmethod
    def annotate(self, view: ClusterView, settings: ScheduleSection, now_ms: int) -> Work[ClusterView]:
        """Record a view, and return it with this observer's additions."""

    def record(self, plan: OperationPlan, view: ClusterView, settings: ScheduleSection, now_ms: int) -> Work[None]:
        """Take note of a scheduler's plan."""
        yield from ()

    @property
    def is_active(self) -> bool:
        """Whether the observer needs every pass, even if the cluster does not change."""
        return False

    @property
    def is_busy(self) -> bool:
        """Whether a new leader of group 0 could not finish what this observer has begun."""
        return False
