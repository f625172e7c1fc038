"""`nokv-node ctl block` and `unblock`: cut a node off from others and connect it again, to test how programs and the
cluster behave. Only nodes that were started with --chaos allow it.

The node's router drops all messages from and to the blocked nodes. Clients still reach the node. It forgets the block
when it restarts.
"""

import click

from nokv.cli.common.entry import CommandError
from nokv.cli.common.options import json_option, reach_options, timeout_option
from nokv.cli.common.output import emit_json
from nokv.cli.common.reach import Reach, address_of
from nokv.node.admin import AdminError, AdminRequest
from nokv.proto.control import ChaosReply, ChaosRequest
from nokv.proto.errors import InvalidArgument
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import StoreId
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE, EXIT_UNREACHABLE, EXIT_USAGE


@click.command("block")
@click.argument("store", type=click.IntRange(min=1))
@click.argument("peers", type=click.IntRange(min=1), nargs=-1, required=True, metavar="NODE...")
@reach_options
@timeout_option(5.0)
@json_option
def block(store: int, peers: tuple[int, ...], url: str, topology: str, timeout: float, as_json: bool) -> int:
    """Cut node STORE off from each NODE, in both directions, for a test.

    This replaces an earlier block of the node. Clients still reach the node. The node must run with --chaos.
    """
    if store in peers:
        raise CommandError(f"node {store} cannot be cut off from itself: name only other nodes", EXIT_USAGE)
    return _set_blocked(store, peers, url, topology, timeout, as_json=as_json)


@click.command("unblock")
@click.argument("store", type=click.IntRange(min=1))
@reach_options
@timeout_option(5.0)
@json_option
def unblock(store: int, url: str, topology: str, timeout: float, as_json: bool) -> int:
    """Connect node STORE with all others again."""
    return _set_blocked(store, (), url, topology, timeout, as_json=as_json)


def _set_blocked(
    store_id: int, peers: tuple[int, ...], url: str, topology: str, timeout: float, *, as_json: bool
) -> int:
    timeout_ms = int(timeout * 1000)
    with Reach(url, topology) as reach:
        stores = {int(store.id): store for store in reach.need(timeout_ms=timeout_ms).stores}
        if unknown := [one for one in (store_id, *peers) if one not in stores]:
            raise CommandError(f"there is no node {unknown[0]}: the cluster has {sorted(stores)}", EXIT_USAGE)
        body = encode_body(ChaosRequest(tuple(StoreId(peer) for peer in sorted(set(peers)))))
        request = AdminRequest(address_of(stores[store_id]), Kind.CHAOS, body)
        try:
            blocked = reach.admin.request(request, ChaosReply, timeout_ms=timeout_ms).blocked_stores
        except AdminError as error:
            if isinstance(error.detail, InvalidArgument) and error.detail.field == "chaos":
                text = f"node {store_id} does not allow fault injection: start it with --chaos"
                raise CommandError(text, EXIT_DEGRADED) from error
            raise CommandError(f"node {store_id}: {error.reason}", EXIT_UNREACHABLE) from error
    if as_json:
        emit_json("nokv.block.v1", {"store_id": store_id, "blocked": blocked})
    elif blocked:
        click.echo(f"node {store_id} is cut off from {', '.join(map(str, blocked))}")
    else:
        click.echo(f"node {store_id} is connected with all others")
    return EXIT_FINE
