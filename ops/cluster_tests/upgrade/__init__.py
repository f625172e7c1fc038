"""Upgrades from the last release. `rolling` is a rolling upgrade, and `client` its load in either version.
`resumed_watches` checks watches across a downgrade."""
