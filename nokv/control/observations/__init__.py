"""What the leader of group 0 adds to a `ClusterView` from earlier observations, before the schedulers see it."""
