"""Removes the stored elements that no collection uses any more. This needs the rules of all types.

usage     which stored elements a collection uses
sweeper   removes the elements of deleted and expired collections
"""
