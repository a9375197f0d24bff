"""Keeps the secrets in an app's configs out of run folders and reports, which people share.

No rule recognizes every secret, so a text is recorded only if it is evidently harmless:

- A setting is left out if its name suggests a secret, such as ``wandb-key``, or if it has bytes.
- A text is recorded if it is *plain*: at most 40 characters of ordinary words and numbers, joined
  by ``-_./,+~``, as in ``resnet18`` or ``data/train.csv``. Any other text becomes
  ``(hidden text 3f)``. The two digits are a checksum, by which a report tells runs apart that
  differ only in this text. They are too few to confirm a guess.
- If an error quotes such a value, or the password in a URL, it has ``(hidden)`` in its place.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from .reader import RunConfig

_SECRET_NAME = re.compile(
    r"token(?!s|iz)|secret|pass(w|phrase|code)|credential|(api|access|private).?key"
    r"|(?<![a-z])(key|pass|pwd?|pin|otp)$"
)
"""The names under which even a number is a secret."""

_SECRET_TEXT_NAME = re.compile(
    r"token(?!iz)|key|pass|pwd|auth|bearer|cookie|session|login|salt|signature|licen[cs]e|webhook"
    r"|(?<![a-z])(api|creds?|dsn|jwt|pat|psk|psw|pw|pin|sas|sk)(?![a-z])"
)

_RECORD_NAMES = ("weighted_by_key", "arrayrecord_key", "configrecord_key")
"""The attributes of Flower's strategies whose "key" is that of a dictionary."""

_MAX_PLAIN = 40
_SEPARATOR = re.compile(r"[-_./,+~]")
_WORD = re.compile(r"[^\W_]{0,6}|[^\W\d_]{1,20}\d{0,4}[a-z]?|\d{1,8}")
"""A random key is longer than this, or alternates between letters and digits."""

_HIDDEN = re.compile(r"\(hidden text [0-9a-f]{2}\)")

_QUOTING = re.compile(r"""['"@]|://""")
"""Our own options are validated, but one may be an address, or an object shown with its texts."""

_PASSWORD = re.compile(r"(?<=://)[^\s/:@]*:[^\s/]*(?=@)")

_MIN_QUOTED = 6
"""A shorter value occurs in errors by chance."""


def without_secrets(config: RunConfig, secrets: Sequence[str] = ()) -> RunConfig:
    """Return the description of a run as it may be shown; its error may quote ``secrets``."""
    strategy, app = dict(config.strategy), config.app
    if isinstance(settings := strategy.get("settings"), dict):
        if config.plan_json:
            strategy["settings"] = _map_texts(settings, _own_option)
        else:  # the attributes of the project's strategy
            strategy["settings"] = _recorded(settings)
    if app and isinstance(app.get("run_config"), dict):
        app = {**app, "run_config": _recorded(app["run_config"])}
    return replace(
        config,
        strategy=strategy,
        hyperparameters=_recorded(config.hyperparameters),
        app=app,
        error=config.error and _redact(config.error, secrets or secrets_in(config)),
    )


def secrets_in(config: RunConfig, *others: Mapping[str, Any]) -> list[str]:
    """Return the texts of the app's configs that must not be recorded, the longest first."""
    groups = [config.hyperparameters, (config.app or {}).get("run_config"), *others]
    if not config.plan_json:
        groups.append(config.strategy.get("settings"))
    secrets = {
        text
        for group in groups
        if isinstance(group, Mapping)
        for name, value in group.items()
        for text in _texts(value)
        if len(text) >= _MIN_QUOTED and (is_secret(name, value) or not _is_plain(text))
    }
    return sorted(secrets, key=len, reverse=True)


def redact_line(line: str, secrets: Sequence[str]) -> str:
    """Return a line of ``metrics.jsonl`` without the ``secrets`` that its sentences quote."""
    quoted = (json.dumps(secret, ensure_ascii=False)[1:-1] for secret in secrets)
    if not any(text in line for text in ("://", *quoted)):
        return line
    # A single word is one of our own terms, such as a row's kind, which a setting may equal.
    row = _map_texts(json.loads(line), lambda text: _redact(text, secrets) if " " in text else text)
    return json.dumps(row, separators=(",", ":")) + "\n"


def shown_value(name: str, value: object) -> object:
    """Return a setting for a site's own log, where all but secrets must be open to review."""
    if is_secret(name, value):
        return "(hidden)"
    return _redact(value, ()) if isinstance(value, str) else value


def _recorded(settings: Mapping[str, Any]) -> dict[str, Any]:
    return {
        name: _recorded_value(value)
        for name, value in settings.items()
        # Flower's strategies write "server-round" into the config that they get.
        if name != "server-round" and not is_secret(name, value)
    }


def _recorded_value(value: Any) -> Any:
    if isinstance(value, Mapping):
        return _recorded(value)
    if isinstance(value, list | tuple):
        return [_recorded_value(inner) for inner in value]
    if isinstance(value, str) and not _is_plain(value):
        return _hidden(value)
    return value


def is_secret(name: str, value: object) -> bool:
    """Return whether a setting's name suggests a secret, or its value has bytes."""
    values = value if isinstance(value, list | tuple) else [value]
    if any(isinstance(inner, bytes) for inner in values):
        return True
    if name in _RECORD_NAMES:
        return False
    words = re.sub(r"(?<=[a-z])(?=[A-Z])", "-", name).lower()
    has_text = any(isinstance(inner, str) for inner in values)
    return bool(_SECRET_NAME.search(words) or (has_text and _SECRET_TEXT_NAME.search(words)))


def may_be_secret(name: str, value: object) -> bool:
    """Return whether a setting must stay out of a printed command, which may have long paths."""
    parts = re.split(r"[/\\{} ]", value) if isinstance(value, str) else []
    return is_secret(name, value) or not all(map(_is_plain, parts))


def _is_plain(text: str) -> bool:
    if _HIDDEN.fullmatch(text):  # a report reads what was recorded
        return True
    return len(text) <= _MAX_PLAIN and all(map(_WORD.fullmatch, _SEPARATOR.split(text)))


def _own_option(text: str) -> str:
    return _hidden(text) if _QUOTING.search(text) else text


def _hidden(text: str) -> str:
    return f"(hidden text {hashlib.sha256(text.encode(errors='replace')).hexdigest()[:2]})"


def _redact(text: str, secrets: Sequence[str]) -> str:
    for secret in secrets:
        text = text.replace(secret, "(hidden)")
    return _PASSWORD.sub("(hidden)", text)


def _texts(value: object) -> Iterator[str]:
    for inner in value if isinstance(value, list | tuple) else [value]:
        if isinstance(inner, str):
            yield inner


def _map_texts(value: Any, change: Callable[[str], str]) -> Any:
    """Return a JSON value with each text changed, apart from the keys."""
    if isinstance(value, dict):
        return {key: _map_texts(inner, change) for key, inner in value.items()}
    if isinstance(value, list):
        return [_map_texts(inner, change) for inner in value]
    return change(value) if isinstance(value, str) else value
