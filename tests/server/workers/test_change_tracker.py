"""Each background job learns about the changes that it has subscribed to."""

from nokv.workers.base.change_tracker import Change, ChangeTracker


def test_each_subscription_gets_its_kinds_of_changes_once() -> None:
    replicas = {}
    tracker = ChangeTracker(replicas)
    visits, uses = tracker.subscribe(Change.VISITED), tracker.subscribe(Change.VISITED, Change.READ)
    replicas.update({1: "one", 2: "two"})

    tracker.note(Change.READ, {2: "two"})
    tracker.note(Change.VISITED, {1: "one"})

    assert (list(visits.take()), list(uses.take()), uses.take()) == ([1], [2, 1], {})


def test_a_stopped_or_replaced_replica_is_not_returned() -> None:
    replicas = {1: object(), 2: object()}
    subscription = ChangeTracker(replicas).subscribe(Change.VISITED)

    del replicas[1]
    replicas[2] = object()

    assert subscription.take() == {}
