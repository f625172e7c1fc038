"""Says what each setting means, and which settings an operator needs. The reference page and
`nokv-node config describe` both use this module, so a setting is described only by its docstring in nokv/config.py.
"""

import ast
import inspect
from itertools import pairwise
from typing import Final, get_type_hints

from nokv.config import NodeConfig

USUAL: Final = (
    "node.store_id",
    "node.data_dir",
    "node.workers",
    "node.topology",
    "node.join",
    "node.hold_data_format",
    "listen.client",
    "listen.peer",
    "listen.advertise_client",
    "listen.advertise_peer",
    "listen.insecure_bind",
    "listen.http",
    "listen.http_token_file",
    "listen.redis",
    "curve.dir",
    "labels.zone",
    "log.level",
    "log.slow_ms",
    "schedule.replicas",
    "schedule.store_gone_s",
    "schedule.split_bytes",
    "schedule.leader_zone",
    "gc.lifetime_ms",
    "raft.election_ticks",
    "raft.leases",
    "storage.free_bytes_min",
    "limits.value_bytes_max",
)
"""The settings that an operator needs, in the order in which they are shown. All others are for special cases."""


def descriptions() -> dict[str, str]:
    """The meaning of each section by its name, and of each setting by its dotted path."""
    texts = {}
    for section, kind in get_type_hints(NodeConfig).items():
        (definition,) = ast.parse(inspect.getsource(kind)).body  # Python does not keep the docstrings of fields
        assert isinstance(definition, ast.ClassDef)
        texts[section] = ast.get_docstring(definition) or ""
        for pair in pairwise(definition.body):
            match pair:
                case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                    texts[f"{section}.{name}"] = text
    return {name: " ".join(text.split()) for name, text in texts.items()}
