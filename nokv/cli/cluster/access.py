"""`nokv-node access`: manage the users and roles of the whole cluster.

Exit code 2: the change is invalid. Exit code 3: a node has an older version. Exit code 4: no answer. Exit code 10:
the user is no administrator. A refused change changes nothing.
"""

import os
import re
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from fractions import Fraction
from pathlib import Path
from typing import Any

import click

import nokv
from nokv.access.policy import rights_text
from nokv.cli.common.doubts import warn_of_prefix
from nokv.cli.common.entry import CommandError, client_failure, exit_on
from nokv.cli.common.options import json_option, reach_options, timeout_option
from nokv.cli.common.output import emit_json, in_json, key_from_argument, table
from nokv.cli.common.quantities import Size
from nokv.cli.common.questions import ask_to_continue, warn, yes_option
from nokv.client.config import config_of
from nokv.gateway.security.passwords import PASSWORD_BYTES_MAX, hash_password
from nokv.proto.access import Role, RoleUsage, User
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_USAGE
from nokv.runtime.key_files import read_key_file
lazy from nokv.client._sync.admin.access import Access

TIMEOUT_S = 10.0
NO_LIMIT = "none"


def cluster_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add the options whose values `connected` needs: --url, --topology and --timeout."""
    return reach_options(timeout_option(TIMEOUT_S)(command))


@contextmanager
def connected(url: str, topology: str, timeout: float) -> Iterator[Access]:
    """The users and roles of a cluster. Errors of the client end the command."""
    try:
        with nokv.Client(url, topology=topology or None, timeout=timeout, client_name="nokv-access") as db:
            yield db.access
    except nokv.UpgradeRequiredError as error:
        raise CommandError(str(error), EXIT_DEGRADED) from error
    except nokv.NokvError as error:
        raise client_failure(error) from error


def _confirm_own_loss(cluster: Access, loses_admin: Callable[[User, set[str]], bool], *, yes: bool) -> None:
    """Warn and ask for confirmation if a change takes the admin right from the current user, who then could not undo
    the change.

    `loses_admin` tells whether the change does so. It is called with the current user and the names of that user's
    roles that have the admin right.
    """
    reply = cluster.read()
    own = reply.policy.user(reply.user)
    if own is None or not reply.policy.enabled:
        return
    admin_roles = {one.name for one in reply.policy.roles if one.admin and one.name in own.roles}
    if admin_roles and loses_admin(own, admin_roles):
        warn(
            f"your key (user {own.name}) loses the permission admin: first check that another administrator has access"
        )
        ask_to_continue("Give up the permission?", yes=yes)


def _is_own_key(url: str, topology: str, keys: Collection[str]) -> bool:
    return read_key_file(Path(config_of(url, {"topology": topology or None}).key_file)).public.decode() in keys


@click.group("access")
def access() -> None:
    """Manage users, roles and their permissions for the whole cluster."""


@access.command("show")
@cluster_options
@json_option
def show(as_json: bool, **place: Any) -> None:
    """List roles and users, and say whether they apply. Only administrators see other users."""
    with connected(**place) as cluster:
        reply = cluster.read()
    policy = reply.policy
    usage = {one.name: reply.usage.get(one.name, RoleUsage()) for one in policy.roles}
    if as_json:
        users = [_user_row(one) for one in policy.users]
        roles = [_role_row(one, usage[one.name]) for one in policy.roles]
        emit_json("nokv.access.v1", {"enabled": policy.enabled, "roles": roles, "users": users})
        return
    click.echo("access control is enabled" if policy.enabled else "access control is disabled: allowed keys may do all")
    if policy.roles:
        click.echo("\n" + table(("ROLE", "PERMISSIONS"), [(one.name, rights_text(one)) for one in policy.roles]))
    if limited := [_usage_cells(one, usage[one.name]) for one in policy.roles if one.has_limits]:
        click.echo("\n" + table(("ROLE", "REQUESTS/S", "STORED BYTES"), limited))
    if policy.users:
        click.echo("\n" + table(("USER", "ROLES", "PASSWORD", "KEYS"), [_user_cells(one) for one in policy.users]))


@access.command("whoami")
@cluster_options
@json_option
def whoami(as_json: bool, **place: Any) -> None:
    """Print the name of the user who has the key in the URL."""
    with connected(**place) as cluster:
        found = cluster.whoami()
    if as_json:
        emit_json("nokv.whoami.v1", {"user": found and _user_row(found)})
    else:
        click.echo("this connection belongs to no user" if found is None else found.name)


@access.command("enable")
@cluster_options
def enable(**place: Any) -> None:
    """Apply users and roles from now on. Keys without a user lose all access. Use the key of an administrator."""
    with connected(**place) as cluster:
        cluster.enable()
    click.echo("access control is enabled")


@access.command("disable")
@yes_option
@cluster_options
def disable(yes: bool, **place: Any) -> None:
    """Give all permissions to the keys in clients.allow again, and none to other keys. Users and roles stay stored.

    The command is refused if that list has no key of an administrator, unless you use the key of a node.
    """
    with connected(**place) as cluster:
        policy = cluster.policy()
        names = [one.name for one in policy.users if one.keys]
        if policy.enabled and names:
            warn(f"users lose all access to each node whose clients.allow lacks their keys: {', '.join(names):.500}")
            ask_to_continue("Disable access control?", yes=yes)
        cluster.disable()
    click.echo("access control is disabled")


# ---- roles ----------------------------------------------------------------------------------------------------------


@access.group("role")
def role() -> None:
    """Create, change and delete roles."""


def _prefixes(ctx: click.Context, _param: click.Parameter, texts: tuple[str, ...]) -> list[bytes]:
    prefixes = [key_from_argument(text, as_hex=False) for text in texts]
    if b"" in prefixes:  # an empty prefix often comes from an unset shell variable
        raise click.BadParameter("the prefix is empty: give --read-all or --write-all for all keys")
    if ctx.command is not revoke_rights:
        for text in texts:
            warn_of_prefix(text)
    return prefixes


def _prefix_option[Command: Callable[..., Any]](name: str, text: str) -> Callable[[Command], Command]:
    return click.option(name, multiple=True, metavar="PREFIX", callback=_prefixes, help=text)


def _rights_options[Command: Callable[..., Any]](command: Command) -> Command:
    options: list[Callable[[Command], Command]] = [
        _prefix_option("--read", "Read the keys with this prefix (text, hex:... or b64:...); may be repeated."),
        _prefix_option("--write", "Read and write the keys with this prefix; may be repeated."),
        click.option("--read-all", is_flag=True, help="Read all keys, as a backup does."),
        click.option("--write-all", is_flag=True, help="Read and write all keys."),
        click.option("--monitor", is_flag=True, help="See the state of the cluster."),
        click.option("--admin", is_flag=True, help="Do everything, including changes of users and of the cluster."),
        click.option(
            "--gateway",
            is_flag=True,
            help="Read all users and password hashes, and write the records of Redis gateways.",
        ),
    ]
    for option in reversed(options):
        command = option(command)
    return command


def _take_rights(given: dict[str, Any], *, required: bool) -> dict[str, Any]:
    """Remove the options of `_rights_options` from `given`, and return them as arguments for the client."""
    rights = {name: given.pop(name) for name in ("read", "write", "monitor", "admin", "gateway")}
    for name in ("read", "write"):
        rights[name] += [b""] * given.pop(f"{name}_all")
    if required and not any(rights.values()):
        raise click.UsageError("no permission was given: use --read, --write, --monitor, --gateway or --admin")
    return rights


def _rate(_ctx: click.Context, _param: click.Parameter, text: str | None) -> int | None:
    if text is None or text == NO_LIMIT:
        return None if text is None else 0
    found = re.fullmatch(r"([0-9]{1,12}(?:\.[0-9]{1,6})?)([kK]?)(?:/(s|min|h))?", text)
    if found is None:
        raise click.BadParameter(f"{text!r:.80} is not a rate: write 500, 2k/s, 600/min or {NO_LIMIT}")
    per_s = Fraction(found[1]) * (1000 if found[2] else 1) / {"min": 60, "h": 3600}.get(found[3], 1)
    if per_s < 1:
        raise click.BadParameter(f"{text} is less than one request per second; {NO_LIMIT} removes the limit")
    if per_s != int(per_s):
        warn(f"{text} is rounded down to {int(per_s)} requests per second")
    return int(per_s)


def _size(ctx: click.Context, param: click.Parameter, text: str | None) -> int | None:
    if text is None or text == NO_LIMIT:
        return None if text is None else 0
    size_bytes = Size().convert(text, param, ctx)
    if size_bytes < 1024:
        raise click.BadParameter(f"{text} is less than 1KiB: give a unit, as in 10GiB; {NO_LIMIT} removes the limit")
    return size_bytes


def _limit_options[Command: Callable[..., Any]](command: Command) -> Command:
    rate = f"Requests of all users of the role together, such as 500/s, 2k/s or {NO_LIMIT}."
    size = f"Stored bytes under the prefixes that the role may write, such as 10GiB or {NO_LIMIT}."
    command = click.option("--max-bytes", metavar="SIZE", callback=_size, help=size)(command)
    return click.option("--max-rate", metavar="RATE", callback=_rate, help=rate)(command)


@role.command("add")
@click.argument("name")
@_rights_options
@_limit_options
@cluster_options
def add_role(name: str, max_rate: int | None, max_bytes: int | None, **given: Any) -> None:
    """Create the role NAME with these permissions and limits."""
    rights = _take_rights(given, required=False)
    with connected(**given) as cluster:
        cluster.add_role(name, **rights, max_rate=max_rate or 0, max_bytes=max_bytes or 0)
    click.echo(f"added role {name}")


@role.command("limit")
@click.argument("name")
@_limit_options
@cluster_options
def limit_role(name: str, max_rate: int | None, max_bytes: int | None, **place: Any) -> None:
    """Change the limits of the role NAME. Beyond the rate, calls wait. Beyond the bytes, writes are refused."""
    if max_rate is None and max_bytes is None:
        raise click.UsageError("no limit was given: use --max-rate or --max-bytes")
    with connected(**place) as cluster:
        cluster.limit(name, max_rate=max_rate, max_bytes=max_bytes)
        enabled = cluster.policy().enabled
    click.echo(f"changed role {name}" + ("" if enabled else "; limits apply after `nokv-node access enable`"))


@role.command("grant")
@click.argument("name")
@_rights_options
@cluster_options
def grant_rights(name: str, **given: Any) -> None:
    """Add permissions to the role NAME."""
    rights = _take_rights(given, required=True)
    with connected(**given) as cluster:
        cluster.grant(name, **rights)
    click.echo(f"changed role {name}")


@role.command("revoke")
@click.argument("name")
@_rights_options
@yes_option
@cluster_options
def revoke_rights(name: str, yes: bool, **given: Any) -> None:
    """Take permissions from the role NAME. Give prefixes exactly as they were granted."""
    rights = _take_rights(given, required=True)
    with connected(**given) as cluster:
        if rights["admin"]:
            _confirm_own_loss(cluster, lambda _own, admin_roles: admin_roles == {name}, yes=yes)
        cluster.revoke(name, **rights)
    click.echo(f"changed role {name}")


@role.command("remove")
@click.argument("name")
@cluster_options
def remove_role(name: str, **place: Any) -> None:
    """Delete the role NAME, which no user may have."""
    with connected(**place) as cluster:
        cluster.remove_role(name)
    click.echo(f"removed role {name}")


# ---- users ----------------------------------------------------------------------------------------------------------


@access.group("user")
def user() -> None:
    """Create, change and delete users."""


def _user_options[Command: Callable[..., Any]](command: Command) -> Command:
    keys = click.option("--key", "keys", multiple=True, metavar="PUBLIC_KEY", help="A CURVE key; may be repeated.")
    roles = click.option("--role", "roles", multiple=True, metavar="ROLE", help="A role; may be repeated.")
    return keys(roles(command))


def _require_any(keys: tuple[str, ...], roles: tuple[str, ...]) -> None:
    if not keys and not roles:
        raise click.UsageError("no key and no role was given: use --key or --role")


@user.command("add")
@click.argument("name")
@_user_options
@cluster_options
def add_user(name: str, keys: tuple[str, ...], roles: tuple[str, ...], **place: Any) -> None:
    """Create the user NAME with these keys and roles."""
    with connected(**place) as cluster:
        cluster.add_user(name, keys=keys, roles=roles)
        enabled = cluster.policy().enabled
    click.echo(f"added user {name}" + ("" if enabled else "; users apply after `nokv-node access enable`"))


@user.command("grant")
@click.argument("name")
@_user_options
@cluster_options
def grant_to_user(name: str, keys: tuple[str, ...], roles: tuple[str, ...], **place: Any) -> None:
    """Give further keys or roles to the user NAME."""
    _require_any(keys, roles)
    with connected(**place) as cluster:
        cluster.change_user(name, add_keys=keys, add_roles=roles)
    click.echo(f"changed user {name}")


@user.command("revoke")
@click.argument("name")
@_user_options
@yes_option
@cluster_options
def revoke_from_user(name: str, keys: tuple[str, ...], roles: tuple[str, ...], yes: bool, **place: Any) -> None:
    """Take keys or roles from the user NAME. This also applies to open connections."""
    _require_any(keys, roles)

    def loses_admin(own: User, admin_roles: set[str]) -> bool:
        return own.name == name and (admin_roles <= set(roles) or _is_own_key(place["url"], place["topology"], keys))

    with connected(**place) as cluster:
        _confirm_own_loss(cluster, loses_admin, yes=yes)
        cluster.change_user(name, remove_keys=keys, remove_roles=roles)
    click.echo(f"changed user {name}")


@user.command("password")
@click.argument("name")
@click.option("--remove", is_flag=True, help="Delete the password, so that the user cannot log in.")
@cluster_options
def set_password(name: str, remove: bool, **place: Any) -> None:
    """Set the password with which the user NAME logs in at Redis gateways. Earlier logins end.

    The command asks for the password on a terminal. Otherwise it reads one line from its standard input.
    """
    with exit_on(ValueError, code=EXIT_USAGE):
        password_hash = "" if remove else hash_password(_read_password())
    with connected(**place) as cluster:
        cluster.set_password_hash(name, password_hash)
    click.echo(f"{'removed' if remove else 'set'} the password of user {name}")


def _read_password() -> bytes:
    """Raises ValueError if the input has several lines."""
    if sys.stdin.isatty():
        return os.fsencode(click.prompt("Password", hide_input=True, confirmation_prompt=True, err=True))
    password = sys.stdin.buffer.read(PASSWORD_BYTES_MAX + len(b"\r\n") + 1).removesuffix(b"\n").removesuffix(b"\r")
    if b"\n" in password:
        raise ValueError("the input has several lines: give the password as one line")
    return password


@user.command("remove")
@click.argument("name")
@yes_option
@cluster_options
def remove_user(name: str, yes: bool, **place: Any) -> None:
    """Delete the user NAME. Its open connections lose their access."""
    with connected(**place) as cluster:
        _confirm_own_loss(cluster, lambda own, _admin_roles: own.name == name, yes=yes)
        cluster.remove_user(name)
    click.echo(f"removed user {name}")


def _role_row(one: Role, usage: RoleUsage) -> dict[str, object]:
    read, write = ([in_json(prefix, as_hex=False) for prefix in prefixes] for prefixes in (one.read, one.write))
    flags = {"monitor": one.monitor, "admin": one.admin, "gateway": one.gateway}
    rate = {"max_rate": one.max_rate, "rate": round(usage.rate, 1)} if one.max_rate else {}
    size = {"max_bytes": one.max_bytes, "stored_bytes": usage.stored_bytes} if one.max_bytes else {}
    return {"name": one.name, "read": read, "write": write, **flags, **rate, **size}


def _usage_cells(one: Role, usage: RoleUsage) -> tuple[str, ...]:
    pairs = (usage.rate, one.max_rate), (usage.stored_bytes, one.max_bytes)
    return one.name, *(f"{used:,.0f} ({used / limit:.0%})" if limit else "-" for used, limit in pairs)


def _user_row(one: User) -> dict[str, object]:
    return {"name": one.name, "roles": one.roles, "keys": one.keys, "has_password": bool(one.password_hash)}


def _user_cells(one: User) -> tuple[str, ...]:
    return one.name, ",".join(one.roles) or "-", "yes" if one.password_hash else "no", " ".join(one.keys) or "-"
