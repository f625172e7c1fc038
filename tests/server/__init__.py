"""The tests of the packages that run inside a node, one folder for each package."""
