"""Builds a command's configuration from flags, environment variables, a TOML file and defaults.

Each command has a frozen dataclass whose fields are declared with :func:`option`. ``--pool-bytes`` overrides
``KVFERRY_POOL_BYTES``, which overrides ``pool-bytes`` in the file.
"""

from __future__ import annotations

import argparse
import dataclasses
import difflib
import inspect
import os
import re
import sys
import textwrap
import typing
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import partial
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, Generic, NoReturn, TypeVar

from kvferry.common import values
from kvferry.common.option_file import read_option_file
from kvferry.common.redact import redact
from kvferry.common.values import file_path, format_size, parse_size, size_list
from kvferry.errors import ConfigError

ENV_PREFIX = "KVFERRY_"

PROCESS_VARIABLES = {
    "KVFERRY_ALLOW_UNTESTED_ENGINE": "If true, a connector tries an engine release that is older than the tested ones.",
    "KVFERRY_AUDIT_KEY": "The secret with which routers sign KV audits, and without which an engine ignores them. The default is "
    "the one in the join token, or else the SHA-256 of the admin key in hex.",
    "KVFERRY_DEVICE_PATH": "How each SGLang rank moves KV: staged (the default), rdma, nixl, or auto for the fastest. "
    "On GPUs, kvferry up, demo and bench apply it to both engines.",
    "KVFERRY_FEATURES": "The features of an engine's adapter: all (the default), core for none, or a list such as all,-audits.",
    "KVFERRY_INSECURE": "If true, a process without a token or `--mtls-dir` uses plaintext, so that anyone who reaches its ports "
    "can join the fleet and read or inject KV. Set it for all routers, sidecars and engines, and only on a trusted network.",
    "KVFERRY_MOONCAKE_NAMESPACE": "The tenant of the Mooncake Store API, which must identify the model. It is required there.",
    "KVFERRY_MOONCAKE_OPTIONS": "A JSON object with further settings of the Mooncake Store API.",
    "KVFERRY_NIXL_BACKEND": "The backend of the NIXL device path: `UCX` or `LIBFABRIC`. The default, `auto`, prefers `LIBFABRIC` "
    "on a host with EFA.",
    "KVFERRY_STAGING_BYTES": "Host memory through which each SGLang rank sends or receives KV. The default is 1GiB.",
    "KVFERRY_STATE_DIR": "Where a user's routers, sidecars and commands keep their CA, tokens and keys. The default is "
    "`$XDG_STATE_HOME/kvferry`, or else `~/.local/state/kvferry`.",
    "KVFERRY_TOKEN": "The token with which a sidecar or an engine joins a router's fleet. `kvferry token` prints it.",
}
"""Variables that have no flag, with their descriptions. They are read at import time and passed on to child processes."""

C = TypeVar("C")
E = TypeVar("E", bound=Enum)

_GENERAL = "general"
_GROUP_ORDER = {"arguments": -1, "security": 1, "RDMA": 2, _GENERAL: 3}
_HELP_WIDTH = 78
_SWITCH_VALUES = ("true", "false", "yes", "no", "on", "off", "1", "0")
_PARSERS_BY_TYPE: dict[object, Callable[[str], Any]] = {
    bool: values.parse_bool,
    int: values.parse_count,
    float: values.parse_number,
    Path: file_path,
}
_METAVARS: dict[object, str] = {
    file_path: "PATH",
    parse_size: "SIZE",
    size_list: "SIZE",
    values.parse_address: "HOST:PORT",
    values.parse_advertised: "HOST[:PORT]",
    values.parse_bool: "BOOL",
    values.parse_count: "N",
    values.parse_directory: "ADDRESS",
    values.parse_dtype: "{float64,float32,float16,bfloat16}",
    values.parse_duration: "DURATION",
    values.parse_host: "HOST",
    values.parse_name: "NAME",
    values.parse_exact_name: "NAME",
    values.parse_number: "NUMBER",
    values.parse_port: "PORT",
    values.parse_target: "HOST:PORT",
    values.parse_url: "URL",
}
_sources: dict[str, str] = {}
"""The variable or file that has set each flag's option in the latest :func:`parse`."""


def option(
    default: Any,
    help_text: str,
    parser: Callable[[str], Any] | None = None,
    operand: str = "",
    variable: str = "",
    *,
    group: str = _GENERAL,
    metavar: str = "",
    choices: Sequence[str] = (),
    aliases: Sequence[str] = (),
    positive: bool = False,
    repeatable: bool = False,
    default_text: str = "",
    secret: bool = False,
) -> Any:
    """Declare a dataclass field that is set by a flag or an environment variable.

    Args:
        default: Default value. ``dataclasses.MISSING`` makes the option required.
        help_text: Description for ``--help`` and the configuration reference, in full sentences.
        parser: Converts text to the value or raises ValueError. Inferred for bool, int, float, Path and Enum fields.
        operand: Makes the option a positional argument with this name in the help.
        variable: Variable name without the prefix. Set it if another command's flag of the same name means something else,
            because one shell may start both commands.
        group: Heading under which the help lists the option.
        metavar: Placeholder for the value (for a list, one item). Inferred from the parser by default.
        choices: Allowed values of a str field.
        aliases: Other flags for the option. The help lists them first, in this order.
            They may include the field's own flag.
        positive: Refuse zero, as the value or as a list item.
        repeatable: Join the values of repeated flags with commas. Tuple fields always do.
        default_text: How the help shows the default, if not by its value.
        secret: Hide the value when the configuration is printed.
    """
    metadata = {
        "help": help_text,
        "parser": parser,
        "operand": operand,
        "variable": variable,
        "group": group,
        "metavar": metavar,
        "choices": tuple(choices),
        "aliases": tuple(aliases),
        "positive": positive,
        "repeatable": repeatable,
        "default_text": default_text,
        "secret": secret,
    }
    return dataclasses.field(default=default, metadata=metadata)


@dataclass(frozen=True, slots=True, kw_only=True)
class Option:
    """A field declared with :func:`option`, with everything inferred filled in. ``flags`` is empty for a positional argument."""

    name: str
    flags: tuple[str, ...]
    variables: tuple[str, ...]
    metavar: str
    help: str
    default: Any
    default_text: str
    parser: Callable[[str], Any]
    positive: bool
    is_list: bool
    is_switch: bool

    @property
    def required(self) -> bool:
        return self.default is dataclasses.MISSING

    @property
    def label(self) -> str:
        """The name of the option in error messages."""
        return "/".join(self.flags) or self.metavar

    def convert(self, text: str, source: str) -> Any:
        """Parse ``text``. Raises ConfigError naming ``source``, the flag or variable that supplied it."""
        if self.default in (None, "") and not text.strip() and self.parser is not str:
            return self.default  # Deployment templates render an unset value as ``--disk-dir=``, so empty text means the default.
        try:
            value = self.parser(text)
            if self.positive and any(item <= 0 for item in (value if isinstance(value, tuple) else (value,))):
                raise ValueError("the value must be greater than 0")
            if self.required and value == ():
                raise ValueError("the list must not be empty")
        except ValueError as error:
            raise _invalid(source, text, error) from None
        return value


@dataclass(frozen=True)
class _FileOption:
    """The ``--config`` option that :func:`parse` adds to every command.

    It is not a field, so child processes do not inherit it.
    """

    config: Path | None = option(None, "TOML file of option values. Flags and environment variables override it.", metavar="FILE")  # noqa: RUF009


def grouped_options(cls: type) -> dict[str, list[Option]]:
    """Return the options of a config class by group, in declaration order, with the security, RDMA and general groups last."""
    hints = typing.get_type_hints(cls)
    groups: dict[str, list[Option]] = {}
    for field in dataclasses.fields(cls):
        if field.init:
            group = "arguments" if field.metadata["operand"] else field.metadata["group"]
            groups.setdefault(group, []).append(_resolve(field, hints[field.name]))
    return dict(sorted(groups.items(), key=lambda item: _GROUP_ORDER.get(item[0], 0)))


def description_of(cls: type) -> str:
    """Return the description of a command, which is the docstring of its config class."""
    return inspect.cleandoc(cls.__doc__ or "")


def parse(
    cls: type[C],
    argv: Sequence[str],
    environ: Mapping[str, str] | None = None,
    *,
    prog: str,
    examples: str = "",
    main_flags: Sequence[str] = (),
) -> C:
    """Build the config class ``cls`` from flags, environment variables, the ``--config`` file and defaults.

    Prints a warning to standard error for each misspelled variable and each message from the config's ``warnings()`` method.
    If there are ``main_flags``, ``--help`` describes those and only names the other flags, which ``--help-all`` describes.
    The class may have ``REMOVED_FLAGS``, which maps each flag that it refuses to a hint.

    Raises:
        ConfigError: A value is invalid or a required option is missing.
        SystemExit: After ``--help`` (status 0) or a malformed command line (status 2).
    """
    environ = os.environ if environ is None else environ
    _sources.clear()
    groups = grouped_options(cls)
    options = [each for group in groups.values() for each in group]
    (file_option,) = grouped_options(_FileOption)[_GENERAL]
    groups.setdefault(_GENERAL, []).append(file_option)
    parser = _build_parser(groups, prog, description_of(cls), examples)
    short = _build_short_help(groups, prog, description_of(cls), examples, main_flags) if main_flags else parser
    parser.general.add_argument("-h", "--help", action=_ShowHelp, nargs=0, const=short, help="Show help and exit.")
    parser.general.add_argument("--help-all", action="help", help="Describe every option and exit.")
    _refuse_removed(getattr(cls, "REMOVED_FLAGS", {}), argv, environ)
    given = _read_arguments(parser, [*options, file_option], argv)
    path = file_option.convert(*(_find_text(file_option, given, environ) or ("", "")))
    settings = _read_file(path, prog, options) if path else {}
    for each in options:
        found = _find_text(each, given, environ)
        if each.name not in given and (found or each.name in settings):
            _sources.update(dict.fromkeys(each.flags, found[1] if found else str(path)))
        if found:
            settings[each.name] = each.convert(*found)
        elif each.required and each.name not in settings:
            raise ConfigError(f"{prog} needs {each.label} (or {each.variables[0]})", hint=each.help)
    config = cls(**settings)
    for warning in (*_misspelled_variables(options, settings, environ), *getattr(config, "warnings", tuple)()):
        print(f"{prog}: warning: {warning}", file=sys.stderr)  # noqa: T201  # Logging is not set up yet.
    return config


def explain_sources(message: str) -> str:
    """Add a note for each flag in an error message whose value came from a variable or a file that the message does not name."""
    flags = [flag for flag in dict.fromkeys(re.findall(r"--[a-z][a-z0-9-]*", message)) if _sources.get(flag, "") not in message]
    return " ".join([message, *(f"({flag} is set by {_sources[flag]}.)" for flag in flags)])


def environment_of_children(environ: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return the environment without option variables, which would override the defaults that :func:`to_arguments` omits.

    It also lacks the join token, with which a local cluster's sidecars would join another fleet.
    """
    environ = os.environ if environ is None else environ
    inherited = PROCESS_VARIABLES.keys() - {"KVFERRY_TOKEN"}
    return {name: text for name, text in environ.items() if not name.startswith(ENV_PREFIX) or name in inherited}


def to_arguments(config: object) -> list[str]:
    """Return the flags that rebuild ``config`` in a process started with :func:`environment_of_children`, omitting defaults."""
    return [
        f"{_flag(field.name)}={_to_text(getattr(config, field.name))}"
        for field in dataclasses.fields(config)  # type: ignore[arg-type]
        if getattr(config, field.name) != field.default
    ]


def set_foreign_variables(variables: Mapping[str, str]) -> None:
    """Set environment variables for a third-party library. Call this before importing the library."""
    os.environ.update(variables)


def untested_engine_allowed() -> bool:
    """Return whether ``KVFERRY_ALLOW_UNTESTED_ENGINE`` is true. Raises ConfigError for an invalid value."""
    name = "KVFERRY_ALLOW_UNTESTED_ENGINE"
    return _is_set(name, os.environ) and _parse_switch(name, os.environ[name])


def is_insecure() -> bool:
    """Return whether ``KVFERRY_INSECURE`` is true. Raises ConfigError for an invalid value."""
    name = "KVFERRY_INSECURE"
    return _is_set(name, os.environ) and _parse_switch(name, os.environ[name])


def some_of(*allowed: E) -> Callable[[str], tuple[E, ...]]:
    """Return a parser for a comma-separated list of the ``allowed`` enum members. The help shows them as choices."""
    return _EnumList(allowed)


@dataclass(frozen=True)
class _EnumList(Generic[E]):
    members: tuple[E, ...]

    def __call__(self, text: str) -> tuple[E, ...]:
        return values.list_of(lambda item: values.parse_enum(item, self.members))(text)


def _resolve(field: dataclasses.Field[Any], hint: Any) -> Option:
    declared = field.metadata
    if isinstance(hint, UnionType):
        hint = next(arg for arg in typing.get_args(hint) if arg is not NoneType)
    parser = declared["parser"]
    choices = declared["choices"]
    if isinstance(parser, _EnumList):
        choices = parser.members
    elif choices:
        parser = parser or partial(values.parse_choice, choices=choices)
    elif isinstance(hint, type) and issubclass(hint, Enum):
        choices = tuple(hint)
        parser = parser or partial(values.parse_enum, members=choices)
    parser = parser or _PARSERS_BY_TYPE.get(hint, hint)
    inferred = f"{{{_to_text(choices)}}}" if choices else _METAVARS.get(parser, field.name.rsplit("_", 1)[-1].upper())
    metavar = declared["operand"] or declared["metavar"] or inferred
    flags = tuple(dict.fromkeys([*declared["aliases"], _flag(field.name)]))
    variables = [declared["variable"]] if declared["variable"] else [flag[2:].replace("-", "_").upper() for flag in flags]
    return Option(
        name=field.name,
        flags=() if declared["operand"] else flags,
        variables=tuple(ENV_PREFIX + name for name in variables),
        metavar=metavar,
        help=declared["help"],
        default=field.default,
        default_text=declared["default_text"] or _format_default(field.default, metavar),
        parser=parser,
        positive=declared["positive"],
        is_list=declared["repeatable"] or typing.get_origin(hint) is tuple,
        is_switch=hint is bool,
    )


def _format_default(value: Any, metavar: str) -> str:
    if value is dataclasses.MISSING or value is None or value is False:
        return ""
    if isinstance(value, tuple):
        return ",".join(_format_default(item, metavar) for item in value)
    if metavar == "SIZE":
        return format_size(value)
    if metavar == "DURATION":
        return f"{value:g}s"
    return f"{value:g}" if isinstance(value, float) else _to_text(value)


class _Parser(argparse.ArgumentParser):
    general: argparse._ArgumentGroup

    def error(self, message: str) -> NoReturn:
        """Exit with a one-line error. argparse quotes the arguments, so credentials are redacted."""
        if missing := re.fullmatch(r"argument (--[\w-]+)\S*: expected one argument", message):
            message += f" (write {missing[1]}=VALUE if the value starts with a dash)"
        self.exit(2, f"kvferry: {redact(message)}. See `{self.prog} --help`.\n")


class _ShowHelp(argparse.Action):
    """Prints the help of the parser in ``const``, and exits."""

    def __call__(self, parser: argparse.ArgumentParser, *_: object, **__: object) -> None:
        self.const.print_help()
        parser.exit()


class _HelpFormatter(argparse.RawDescriptionHelpFormatter):
    def _split_lines(self, text: str, width: int) -> list[str]:
        """Wrap help text without splitting flag names at their hyphens."""
        return textwrap.wrap(text, width, break_on_hyphens=False, break_long_words=False)


def _build_parser(groups: Mapping[str, Sequence[Option]], prog: str, description: str, examples: str) -> _Parser:
    mandatory = [each for group in groups.values() for each in group if each.required or not each.flags]
    paragraphs = description.replace("``", "").split("\n\n")
    parser = _Parser(
        prog=prog,
        usage=" ".join([prog, *map(_usage_of, mandatory), "[options]"]),
        description="\n\n".join(textwrap.fill(text, _HELP_WIDTH, break_on_hyphens=False) for text in paragraphs),
        epilog=examples,
        formatter_class=_HelpFormatter,
        allow_abbrev=False,
        add_help=False,
    )
    sections = {title: parser.add_argument_group(title) for title in dict.fromkeys([*groups, _GENERAL])}
    for title, options in groups.items():
        for each in options:
            add = partial(sections[title].add_argument, metavar=each.metavar, help=_help_of(each))
            if not each.flags:
                add(each.name, nargs="*" if each.is_list else "?")
            elif each.is_switch:
                add(*each.flags, dest=each.name, nargs="?", const="true")
            else:
                add(*each.flags, dest=each.name, action="append" if each.is_list else "store")
    parser.general = sections[_GENERAL]
    return parser


def _build_short_help(
    groups: Mapping[str, Sequence[Option]], prog: str, description: str, examples: str, main_flags: Sequence[str]
) -> _Parser:
    """Return a parser whose help describes the arguments and ``main_flags``, and then names the other flags by group."""
    by_flag = {flag: each for group in groups.values() for each in group for flag in each.flags}
    main = [by_flag[flag] for flag in main_flags]
    lines = [f"other options (see `{prog} --help-all`):"]
    for title, options in groups.items():
        if flags := [each.flags[0] for each in options if each.flags and each not in main]:
            text = f"{title}: {', '.join(flags)}"
            lines += textwrap.wrap(text, _HELP_WIDTH, initial_indent="  ", subsequent_indent="    ", break_on_hyphens=False)
    shown = {"arguments": groups.get("arguments", ()), "main options": main}
    return _build_parser(shown, prog, description, "\n\n".join(filter(None, [examples, "\n".join(lines)])))


def _usage_of(each: Option) -> str:
    usage = " ".join([*each.flags[:1], each.metavar]) + ("..." if each.is_list else "")
    return usage if each.required else f"[{usage}]"


def _help_of(each: Option) -> str:
    notes = []
    if each.is_list and each.flags:
        notes.append("comma-separated or repeated")
    if each.required or each.default_text:
        notes.append("required" if each.required else f"default: {each.default_text}")
    if each.variables[-1] != ENV_PREFIX + each.name.upper():
        notes.append(f"env: {each.variables[-1]}")
    text = f"{each.help} ({'; '.join(notes)})" if notes else each.help
    return text.replace("%", "%%")  # argparse applies %-formatting to help text, so percent signs must be escaped.


def _refuse_removed(hints: Mapping[str, str], argv: Sequence[str], environ: Mapping[str, str]) -> None:
    """Raise ConfigError if one of the removed flags in ``hints`` is given, or its variable is set."""
    given = {word.partition("=")[0].replace("_", "-") for word in argv}
    for flag, hint in hints.items():
        variable = ENV_PREFIX + flag.removeprefix("--").replace("-", "_").upper()
        if flag in given:
            raise ConfigError(f"{flag} has been removed", hint=hint)
        if _is_set(variable, environ):
            raise ConfigError(f"{variable} has been removed", hint=hint)


def _read_arguments(parser: _Parser, options: Sequence[Option], argv: Sequence[str]) -> dict[str, str]:
    """Return the text given on the command line for each option, by field name."""
    namespace, unknown = parser.parse_known_args(_normalize(argv, options))
    if unknown:
        # The value of an unknown flag is not quoted, because it may be a secret.
        flag = next((word.partition("=")[0] for word in unknown if word.startswith("-")), "")
        close = difflib.get_close_matches(flag, [name for each in options for name in each.flags], n=1, cutoff=0.7)
        parser.error(
            f"unrecognized arguments: {flag or _redact_value(unknown[0])}" + (f" (did you mean {close[0]}?)" if close else "")
        )
    given = {name: text for name, text in vars(namespace).items() if text not in (None, [])}
    return {name: ",".join(text) if isinstance(text, list) else text for name, text in given.items()}


def _normalize(argv: Sequence[str], options: Sequence[Option]) -> list[str]:
    """Rewrite ``--pool_bytes`` as ``--pool-bytes``, and give each boolean flag an explicit value.

    A boolean flag consumes the next word only if that word is a boolean; otherwise the word is a positional argument.
    """
    flags = {flag for each in options for flag in each.flags}
    switches = {flag for each in options if each.is_switch for flag in each.flags}
    end = argv.index("--") if "--" in argv else len(argv)
    words: list[str] = []
    for word in argv[:end]:
        name, equals, value = word.partition("=")
        if words and words[-1] in switches and word.lower() in _SWITCH_VALUES:
            words[-1] += f"={word}"
        elif name.startswith("--") and _flag(name[2:]) in flags:
            words.append(_flag(name[2:]) + equals + value)
        else:
            words.append(word)
    return [*(f"{word}=true" if word in switches else word for word in words), *argv[end:]]


def _find_text(each: Option, given: Mapping[str, str], environ: Mapping[str, str]) -> tuple[str, str] | None:
    """Return an option's text and the flag or variable that supplied it, if there is one."""
    if each.name in given:
        return given[each.name], each.label
    return next(((environ[name], name) for name in each.variables if _is_set(name, environ)), None)


def _read_file(path: Path, prog: str, options: Sequence[Option]) -> dict[str, Any]:
    """Return the values in a configuration file by field name. Paths are relative to the file's directory."""
    fields = {flag[2:]: each.name for each in options for flag in (*each.flags, _flag(each.name))}
    texts = read_option_file(path, prog.split()[1:], fields, [each.name for each in options if each.is_list])
    settings = {}
    for each in options:
        if each.name in texts:
            value = each.convert(texts[each.name], f"{_flag(each.name)[2:]} in {path}")
            settings[each.name] = path.absolute().parent / value if isinstance(value, Path) else value
    return settings


def _is_set(variable: str, environ: Mapping[str, str]) -> bool:
    """Return whether the user set ``variable``. Kubernetes injects ``KVFERRY_PORT=tcp://…`` for a Service named kvferry."""
    text = environ.get(variable, "").strip()
    return bool(text) and not (variable.endswith("_PORT") and text.startswith("tcp://"))


def _misspelled_variables(options: Sequence[Option], settings: Mapping[str, Any], environ: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each environment variable that looks like a misspelling of an unset option's variable.

    Other unknown variables may belong to another command.
    """
    known = {*PROCESS_VARIABLES, *(name for each in options for name in each.variables)}
    unset = known - {name for each in options if each.name in settings for name in each.variables}
    candidates = [name.removeprefix(ENV_PREFIX) for name in unset]
    for name in environ:
        if name.upper().startswith(ENV_PREFIX) and name not in known and _is_set(name, environ):
            for close in difflib.get_close_matches(name.upper().removeprefix(ENV_PREFIX), candidates, n=1, cutoff=0.85):
                yield f"this command does not read {name}; did you mean {ENV_PREFIX}{close}?"


def _parse_switch(variable: str, text: str) -> bool:
    try:
        return values.parse_bool(text)
    except ValueError as error:
        raise _invalid(variable, text, error) from None


def _invalid(source: str, text: str, error: ValueError) -> ConfigError:
    return ConfigError(f"{source} cannot be {_redact_value(text)!r}", why=redact(str(error)))


def _redact_value(text: str) -> str:
    """Redact a rejected value. It may be a list or lack a scheme, so anything before an @ or after a ? counts as secret."""
    return re.sub(r"(?s)\?.+", "?***", re.sub(r"(?s)^([\w+]+://)?.*@", r"\1***@", redact(text)))


def _to_text(value: object) -> str:
    """Format a value so that its option's parser reads it back."""
    if isinstance(value, tuple):
        return ",".join(map(_to_text, value))
    return str(value.value) if isinstance(value, Enum) else str(value).lower() if isinstance(value, bool) else str(value)


def _flag(name: str) -> str:
    return "--" + name.replace("_", "-")
