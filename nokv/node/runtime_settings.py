"""Changes settings of a running node: a file in the run directory that all processes read again on SIGHUP.

An operator can raise the log level while a problem lasts, without a restart. The file is removed when the node stops,
so the next start uses the configured values again.

- Only settings that processes read again can be changed.
- The file is always replaced as a whole.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

import msgspec

from nokv.config import TRAITS, ConfigError
from nokv.settings.cluster import is_cluster_wide

FILE_NAME: Final = "run-time.json"
CHANGEABLE: Final = frozenset(path for path, traits in TRAITS.items() if traits.is_changeable)

_decoder: Final = msgspec.json.Decoder(dict[str, str])


def read(run_dir: Path) -> dict[str, str]:
    """The changed settings by dotted path.

    Raises:
        ConfigError: the file is damaged, or contains a setting that cannot be changed.
    """
    try:
        found = _decoder.decode((run_dir / FILE_NAME).read_bytes())
    except FileNotFoundError:
        return {}
    except (OSError, msgspec.DecodeError) as error:
        raise ConfigError("", f"{run_dir / FILE_NAME}: {error}") from error
    refuse_fixed(found)
    return found


def write(run_dir: Path, values: Mapping[str, str | None]) -> None:
    """Change these settings and keep those that were changed before.

    A value of None undoes the earlier change of a setting. Raises ConfigError and OSError.
    """
    refuse_fixed(values)
    changed = {path: value for path, value in {**read(run_dir), **values}.items() if value is not None}
    fresh = (run_dir / FILE_NAME).with_suffix(".new")
    fresh.write_bytes(msgspec.json.encode(changed))
    fresh.replace(run_dir / FILE_NAME)


def author(run_dir: Path) -> str:
    """The user of this machine who has made the last change."""
    try:
        return f"local user {(run_dir / FILE_NAME).owner()}"
    except OSError, KeyError:  # in a container, a user may have no name
        return "a local user"


def refuse_fixed(paths: Iterable[str]) -> None:
    """Raise a ConfigError if one of the settings can only be changed by a restart."""
    for path in sorted(paths):
        if path not in CHANGEABLE:
            changeable = ", ".join([*(one for one in sorted(CHANGEABLE) if "schedule." not in one), "schedule.*"])
            otherwise = "--cluster or a restart" if is_cluster_wide(path) else "a restart"
            raise ConfigError(path, f"a change needs {otherwise} of the node; only {changeable} change at run time")
