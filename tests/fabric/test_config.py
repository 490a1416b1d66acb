"""Parsing and validation of the peer's settings file and of the ``FROGZMQ_*`` environment variables."""

from __future__ import annotations

from pathlib import Path

import pytest

from frogzmq.base.types import Mode, Order
from frogzmq.errors import ConfigError
from frogzmq.fabric import config
from frogzmq.fabric.config import PeerConfig, group_options, load_config


@pytest.fixture
def toml(tmp_path: Path):
    def write(text: str) -> Path:
        path = tmp_path / "peer.toml"
        path.write_text(text)
        return path

    return write


def test_every_setting_has_a_default() -> None:
    settings = load_config(env={})
    assert settings == PeerConfig()
    assert (settings.bind, settings.port, settings.encryption) == ("*", None, "full")


def test_explicit_file_overrides_frogzmq_config(tmp_path: Path, toml) -> None:
    env = {"FROGZMQ_CONFIG": str(toml('name = "by-variable"'))}
    other = tmp_path / "other.toml"
    other.write_text('name = "explicit"')
    assert load_config(env=env).name == "by-variable"
    assert load_config(other, env).name == "explicit"


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("1048576", 1 << 20),
        ("'2GiB'", 2 << 30),
        ("'1.5 MiB'", 3 << 19),
        ("'3MB'", 3_000_000),
        ("'2gib'", 2 << 30),
        ("'2G'", 2 << 30),
    ],
)
def test_sizes_may_have_units(toml, text: str, value: int) -> None:
    assert load_config(toml(f"arena_bytes = {text}"), {}).arena_bytes == value


@pytest.mark.parametrize(
    "text", ["40Mbit", "40mbit", "40 MBIT/s", "40mbps", "40000kbit", "0.04Gbit", "40 Mbits/s"]
)
def test_rates_and_choices_are_case_insensitive(toml, text: str) -> None:
    settings = load_config(toml(f"uplink = '{text}'\nlog_level = 'INFO'\nencryption = 'Full'"), {})
    assert (settings.uplink, settings.log_level, settings.encryption) == (pytest.approx(40e6), "info", "full")


def test_paths_are_expanded_like_in_a_shell(tmp_path: Path, toml) -> None:
    env = {"HOME": str(tmp_path), "VOLUME": "big", "FROGZMQ_CONFIG": "~/peer.toml"}
    for text, expected in (
        ("~/arena", tmp_path / "arena"),
        ("$HOME/arena", tmp_path / "arena"),
        ("/mnt/${VOLUME}/x", Path("/mnt/big/x")),
        ("arena", tmp_path / "arena"),
    ):
        toml(f"arena_dir = '{text}'")
        assert load_config(env=env).arena_dir == str(expected)


def test_tcp_mss_is_zero_or_a_usable_size(toml) -> None:
    assert load_config(toml("tcp_mss = 1180"), {}).tcp_mss == 1180
    assert load_config(toml("tcp_mss = 0"), {}).tcp_mss == 0
    with pytest.raises(ConfigError, match="such as 1180"):
        load_config(toml("tcp_mss = 12"), {})


@pytest.mark.parametrize("seed", ["tcp://10.0.0.1:29650", "tcp://box.lan:1", "tcp://[fe80::1%eth0]:65535"])
def test_seed_addresses_are_accepted(toml, seed: str) -> None:
    assert load_config(toml(f"peers = ['{seed}']"), {}).peers == [seed]


def test_peer_address_may_omit_the_scheme_and_use_uppercase(toml) -> None:
    text = f"peers = ['10.0.0.1:29650', 'TCP://Box.lan:1/{'AB' * 32}']"
    assert load_config(toml(text), {}).peers == ["tcp://10.0.0.1:29650", f"tcp://Box.lan:1/{'ab' * 32}"]


def test_former_keys_in_a_file_are_migrated(toml) -> None:
    settings = load_config(toml("secrecy = 'Control'\npacking = false\nsegment = 1180"), {})
    assert settings == PeerConfig(encryption="control", compression=False, tcp_mss=1180)


@pytest.mark.parametrize(
    "text", ["secrecy = 'off'\nencryption = 'full'", "encryption = 'full'\nsecrecy = 'off'"]
)
def test_a_former_key_cannot_override_its_successor(toml, text: str) -> None:
    with pytest.raises(ConfigError, match="peer.toml: Unknown key 'secrecy'"):
        load_config(toml(text), {})


def test_unknown_key_error_names_the_file_and_suggests_a_key(toml) -> None:
    path = toml("arena_byte = 5")
    with pytest.raises(ConfigError) as caught:
        load_config(path, {})
    assert str(path) in str(caught.value)
    assert "'arena_byte' (did you mean 'arena_bytes'?)" in str(caught.value)


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("port = 70000", ["port = 70000", "less than 65536"]),
        ("port = true", ["port = True", "integer"]),
        ("port = '80'", ["port = '80'", "integer"]),
        ("encryption = 'none'", ["encryption = 'none'", "'full', 'control' or 'off'"]),
        ("arena_bytes = '2 frogs'", ["arena_bytes = '2 frogs'", "2GiB"]),
        ("arena_bytes = 5", ["arena_bytes = 5", "1048576"]),
        ("gather_cache_bytes = 4", ["gather_cache_bytes = 4", "0 for no cache", "4GiB"]),
        ("peers = ['1.2.3.4']", ["peers.0 = '1.2.3.4'", "tcp://"]),
        (
            "peers = ['tcp://192.168.1.21:29650/KEY']",
            ["'tcp://192.168.1.21:29650/KEY'", "public key instead of 'KEY'", "64 hex", "frogzmq keygen"],
        ),
        ("uplink = '40MB'", ["uplink = '40MB'", "'40Mbit'"]),
        ("arena_dir = '$NO_SUCH_VARIABLE/arena'", ["arena_dir", "NO_SUCH_VARIABLE, which is not set"]),
        ("name = “attic”", ["line 1", "“attic”", "straight"]),
        ("name = attic", ["line 1", "'name = attic'", 'name = "text"']),
        ("peers = ['tcp://a:0']", ["peers.0 = 'tcp://a:0'", "tcp://"]),
        ("peers = ['tcp://a:99999']", ["peers.0", "tcp://"]),
        ("advertise = ['1.2.3.4:0']", ["advertise.0 = '1.2.3.4:0'", "without a port"]),
        ("lanes = 0", ["lanes = 0", "1"]),
        ("log_level = 'loud'", ["log_level = 'loud'", "'debug'"]),
        ("port = = 1", ["not a valid TOML file", "line 1"]),
    ],
)
def test_invalid_value_error_names_the_key_and_the_allowed_values(toml, text: str, parts: list[str]) -> None:
    path = toml(text)
    with pytest.raises(ConfigError) as caught:
        load_config(path, {})
    for part in [str(path), *parts]:
        assert part in str(caught.value)


def test_a_missing_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="Cannot read the configuration from .*nowhere.toml: No such file"):
        load_config(tmp_path / "nowhere.toml", {})


def test_binary_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "x").write_bytes(b"\xff\xfe\x00")
    with pytest.raises(ConfigError, match="not a valid TOML file"):
        load_config(tmp_path / "x", {})


def test_log_level_variable_overrides_the_file(toml) -> None:
    assert load_config(toml("log_level = 'error'"), {"FROGZMQ_LOG_LEVEL": "debug"}).log_level == "debug"
    with pytest.raises(ConfigError, match="FROGZMQ_LOG_LEVEL: Unknown value 'debgu' .*did you mean 'debug'"):
        load_config(env={"FROGZMQ_LOG_LEVEL": "debgu"})


def test_settings_are_immutable() -> None:
    with pytest.raises(ValueError, match="frozen"):
        PeerConfig().port = 5  # type: ignore[misc]


def test_group_options_prefer_arguments_then_variables_then_defaults() -> None:
    env = {"FROGZMQ_MODE": "shard", "FROGZMQ_ORDER": "rank"}
    assert (group_options({}).mode, group_options({}).order) == (Mode.AUTO, Order.MACHINE)
    assert (group_options(env).mode, group_options(env).order) == (Mode.SHARD, Order.RANK)
    mixed = group_options(env, mode="faithful")
    assert (mixed.mode, mixed.order) == (Mode.FAITHFUL, Order.RANK)


def test_variable_may_have_uppercase_letters_and_a_line_ending() -> None:
    assert group_options({"FROGZMQ_MODE": "Shard\r"}).mode == Mode.SHARD


def test_empty_variable_counts_as_unset() -> None:
    assert group_options({"FROGZMQ_MODE": "", "FROGZMQ_ORDER": ""}).mode == Mode.AUTO


@pytest.mark.parametrize(
    ("env", "mode", "order", "text"),
    [
        (
            {"FROGZMQ_MODE": "sharp"},
            None,
            None,
            "FROGZMQ_MODE: Unknown value 'sharp' .*'shard'.*auto, shard, faithful",
        ),
        (
            {"FROGZMQ_ORDER": "rnak"},
            None,
            None,
            "FROGZMQ_ORDER: Unknown value 'rnak' .*'rank'.*machine, rank",
        ),
        ({}, "fast", None, "^mode: Unknown value 'fast'"),
        ({}, None, "ring", "^order: Unknown value 'ring'"),
        ({}, None, "", "^order: Unknown value ''"),
    ],
)
def test_invalid_option_error_names_its_source(env, mode, order, text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        group_options(env, mode, order)


def test_unknown_variables_are_reported_with_a_suggestion() -> None:
    texts = config.unknown_variables(
        {"FROGZMQ_MOD": "1", "FROGZMQ_XYZZY": "1", "FROGZMQ_MODE": "auto", "FROG": "1"}
    )
    assert len(texts) == 2
    assert "FROGZMQ_MOD (did you mean FROGZMQ_MODE?)" in texts[0]
    assert "did you mean" not in texts[1]


def test_an_unknown_variable_is_warned_about_once() -> None:
    env = {"FROGZMQ_ORDERS": "rank"}
    with pytest.warns(UserWarning, match="FROGZMQ_ORDERS .*FROGZMQ_ORDER"):
        config.warn_unknown_variables(env)
    config.warn_unknown_variables(env)  # pytest would turn a second warning into an error


@pytest.mark.parametrize("name", ["receipts", "verify"])
def test_receipts_are_off_by_default(name: str) -> None:
    from frogzmq.fabric.config import group_options

    variable = f"FROGZMQ_{name.upper()}"
    assert not group_options({}).keeps_receipts
    assert getattr(group_options({variable: "1"}), name)
    assert not getattr(group_options({variable: "1"}, **{name: False}), name)
    with pytest.raises(ConfigError, match=variable):
        group_options({variable: "maybe"})


def test_error_for_thousands_of_unknown_keys_is_short(tmp_path: Path) -> None:
    path = tmp_path / "peer.toml"
    path.write_text("".join(f"key{number} = 1\n" for number in range(3000)))
    with pytest.raises(ConfigError, match=r"Further problems not shown: 2995\.$") as error:
        load_config(path, {})
    assert len(str(error.value)) < 3000
