"""`./run release`: the steps of a release. CONTRIBUTING.md says when to take each.

commits    the list of all releases, for the upgrade test
versions   changes the version, the changelog and that list
files      builds and checks the files of a release
"""
