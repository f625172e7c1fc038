"""The replicated state of group 0. `state` is the state machine, and the other modules have its parts and their
rules."""
