"""The configuration from URLs, arguments and the environment."""

import pickle
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv.client.config import ClientConfig, config_of, parse_url

KEY = "rq:rM>}U?@Lns47E1%kR.o@n%FcmmsL/@{H8]yf7"


@pytest.mark.parametrize(
    ("url", "fields"),
    [
        ("nokv://h", {"seeds": ("h:6658",)}),
        ("nokv://h:1,i,j:3/", {"seeds": ("h:1", "i:6658", "j:3")}),
        ("nokv://[::1]:7,[fe80::1]", {"seeds": ("[::1]:7", "[fe80::1]:6658")}),
        ("nokv://h?timeout=250ms&connect_timeout=3s", {"seeds": ("h:6658",), "timeout": 0.25, "connect_timeout": 3.0}),
        ("nokv://h?txn_timeout=2min", {"seeds": ("h:6658",), "txn_timeout": 120.0}),
        ("nokv://h?timeout=1.5&max_inflight=9", {"seeds": ("h:6658",), "timeout": 1.5, "max_inflight": 9}),
        ("nokv://h?read=leader&client_name=a%20b", {"seeds": ("h:6658",), "read": "leader", "client_name": "a b"}),
        ("nokv://h?cluster_id=5", {"seeds": ("h:6658",), "cluster_id": 5}),
        (
            "nokv+curve://h?key=/k&server_key=" + KEY.replace("%", "%25"),
            {"seeds": ("h:6658",), "curve": True, "server_key": KEY, "key_file": "/k"},
        ),
    ],
)
def test_urls_are_parsed(url: str, fields: dict[str, object]) -> None:
    assert parse_url(url) == fields
    assert ClientConfig(**fields) == config_of(url, {}, {})  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("argument", "value", "field"),
    [
        ("timeout", "250ms", 0.25),
        ("txn_timeout", "60", 60.0),
        ("connect_timeout", 3, 3),
        ("max_inflight", "10", 10),
        ("cluster_id", "7", 7),
        ("topology", Path("/t.toml"), "/t.toml"),
    ],
)
def test_arguments_may_have_the_form_of_the_url(argument: str, value: object, field: object) -> None:
    """Settings often come from environment variables."""
    assert getattr(config_of("nokv://h", {argument: value}), argument) == field
    assert getattr(config_of(ClientConfig(seeds=("h:1",)), {argument: value}), argument) == field


@pytest.mark.parametrize("url", ["nokv://h", ClientConfig(seeds=("h:1",))])
@pytest.mark.parametrize("keys", [{"server_key": "k" * 40}, {"key_file": Path("/k")}])
def test_keys_are_refused_without_encryption(url, keys) -> None:
    with pytest.raises(nokv.UsageError, match="has no effect with nokv://"):
        config_of(url, keys)
    both = {"server_key": "k" * 40, "key_file": Path("/k")}
    assert config_of(url, both | {"curve": True}).key_file == config_of("nokv+curve://h", both).key_file == "/k"


@pytest.mark.parametrize(
    ("argument", "value"),
    [("timeout", [5]), ("max_inflight", 1.5), ("client_name", 5), ("topology", b"/t")],
)
def test_arguments_of_a_wrong_type_are_named(argument: str, value: object) -> None:
    with pytest.raises(TypeError, match=argument):
        config_of("nokv://h", {argument: value})


def test_texts_and_urls_that_cannot_be_read_are_refused() -> None:
    with pytest.raises(nokv.UsageError, match="timeout must be a time"):
        config_of("nokv://h", {"timeout": "soon"})
    with pytest.raises(TypeError, match="URL must be a str"):
        config_of(["nokv://h"], {})  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "url",
    [
        "h:6658",
        "http://h",
        "nokv://",
        "nokv://:80",
        "nokv://h:0",
        "nokv://h:65536",
        "nokv://h:x",
        "nokv://a:b:c",
        "nokv://[::1",
        "nokv://[::1]x",
        "nokv://h/namespace",
        "nokv://h?timeout",
        "nokv://h?timeot=1s",
        "nokv://h?timeout=soon",
        "nokv://h?timeout=nan",
        "nokv://h?timeout=0",
        "nokv://h?timeout=-1s",
        "nokv://h?max_inflight=0",
        "nokv://h?max_inflight=1.5",
        "nokv://h?read=follower",
        "nokv://h?server_key=" + "x" * 40,
        "nokv+curve://h",
        "nokv+curve://h?server_key=short",
    ],
)
def test_invalid_urls_are_usage_errors(url: str) -> None:
    with pytest.raises(nokv.UsageError):
        config_of(url, {}, {})


@pytest.mark.parametrize("key", ["a&b".ljust(40, "x"), "x" * 39 + "&", "%41".ljust(40, "x")])
def test_the_error_for_an_unquoted_key_explains_the_quoting(key: str) -> None:
    with pytest.raises(nokv.UsageError, match="write & as %26 and % as %25"):
        config_of(f"nokv+curve://h?server_key={key}&key=/k", {}, {})


def test_the_hosts_of_an_encrypted_url_have_one_key_or_a_key_each() -> None:
    first, second = "1" * 40, "2" * 40
    url = f"nokv+curve://a:1,b:2?server_key={first}"
    both = f"{url}&server_key={second}"
    assert config_of(url, {}).keyed_seeds == {"a:1": first, "b:2": first}
    assert config_of(both, {}).keyed_seeds == {"a:1": first, "b:2": second}
    assert config_of(both, {"server_key": second}).keyed_seeds == {"a:1": second, "b:2": second}
    with pytest.raises(nokv.UsageError, match="3 times for 2 hosts"):
        config_of(f"{both}&server_key={first}", {})


def test_arguments_override_the_url_and_the_environment() -> None:
    environ = {"NOKV_URL": "nokv://env?timeout=9s"}
    assert config_of(None, {}, {}).seeds == ("127.0.0.1:6658",)
    assert config_of(None, {}, environ).seeds == ("env:6658",)
    assert config_of("nokv://given", {}, environ) == ClientConfig(seeds=("given:6658",))
    assert config_of(None, {"timeout": 1.0, "read": None}, environ).timeout == 1.0
    assert config_of(None, {"topology": "/t"}, {}).seeds == ()


def test_a_pickled_configuration_makes_an_equal_client() -> None:
    with nokv.Client("nokv://h?timeout=3s", client_name="me") as db:
        config = pickle.loads(pickle.dumps(db.config))
        assert config == db.config
    with nokv.Client(config, timeout=1.0) as hasty:
        assert (hasty.config.timeout, hasty.config.client_name) == (1.0, "me")
    with pytest.raises(nokv.UsageError):
        nokv.Client(config, timeout=-1.0)
    with nokv.Client(config) as twin:
        assert twin.config == config
        assert twin.config.client_name == "me"


@pytest.mark.parametrize("kind", [nokv.Client, nokv.AsyncClient])
def test_clients_cannot_be_pickled(kind: Any) -> None:
    with pytest.raises(TypeError, match="config"):
        pickle.dumps(kind("nokv://h"))


@pytest.mark.parametrize("url", ["redis://ada:secret@host/0", "nokv://ada:secret@host", "http://host?password=secret"])
def test_the_error_about_a_url_does_not_show_its_password(url: str) -> None:
    with pytest.raises(nokv.UsageError) as caught:
        nokv.Client(url)
    assert "secret" not in str(caught.value)


def test_a_configuration_can_be_pickled() -> None:
    usual = config_of("nokv://a", {"timeout": 3})
    special = config_of(usual, {"discover": False})

    assert pickle.loads(pickle.dumps([usual, special])) == [usual, special]
