"""Messages about the placement of replicas: operations of the schedulers, and moves between the workers of a node."""
