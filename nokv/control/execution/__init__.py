"""Carries out the plans of the schedulers: the queue of operations, their steps, and learners that these have left."""
