"""Takes pydantic models apart, and reads them from the form in which a dataclass with the same fields is stored.

pydantic's own JSON would store a `Decimal` as text and a secret as asterisks, and rounds the numbers that it reads.
pydantic is imported only after a model has been seen, so shoal does not depend on it.
"""

from __future__ import annotations

import sys
from base64 import b64decode
from collections import deque
from collections.abc import Iterator, Sequence
from functools import lru_cache
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, Final, Self, get_args

if TYPE_CHECKING:
    from pydantic import TypeAdapter

ADVICE: Final = "use a model of pydantic 2.11 or newer, or a dataclass"
_BYTES: Final = "x-bytes"
"""The key with which `_schemas_with_bytes` marks a field of bytes in a JSON schema."""
_Schema = dict[str, Any]


class MisfitError(ValueError):
    """A model does not accept the data. The message ends with the place, as those of msgspec do."""


class _Written(float):
    """A float that keeps its digits for a `Decimal` field, which pydantic fills with `Decimal(str(number))`."""

    text: str

    def __new__(cls, text: str) -> Self:
        number = super().__new__(cls, text)
        number.text = text
        return number

    def __str__(self) -> str:
        return self.text


def number_of(text: str) -> float:
    """Read a JSON number that has a fraction or an exponent, for `validate`."""
    number = float(text)
    return number if repr(number) == text else _Written(text)


def is_model(kind: object) -> bool:
    """Whether `kind` is a model of a pydantic that can read fields by their names, whatever their aliases are."""
    pydantic = sys.modules.get("pydantic")
    if pydantic is None or not (isinstance(kind, type) and issubclass(kind, pydantic.BaseModel)):
        return False
    return "validate_by_name" in pydantic.ConfigDict.__annotations__


def names_model(kind: object) -> bool:
    """Whether `kind` is a model, or a union or container of models."""
    return is_model(kind) or any(map(names_model, get_args(kind)))


def is_like_model(kind: type) -> bool:
    """Whether `kind` seems to be a model of any version of pydantic."""
    return hasattr(kind, "model_dump") or hasattr(kind, "parse_obj")


def dump(model: object) -> Any:
    """Return the fields of a model by their names, after its serializers have run. Raises ValueError, TypeError."""
    kind: Any = type(model)
    adapter: Any = _adapter(kind)
    # Otherwise a field that holds an instance of a subclass would lose the fields that the subclass adds.
    whole = {"polymorphic_serialization": True} if _is_polymorphic() else {}
    return adapter.dump_python(model, by_alias=False, round_trip=True, warnings=False, **whole)


def simplified(value: object) -> Any:
    """Convert a value that only a model can read back, such as a URL or a path. Raises ValueError."""
    from pydantic_core import to_jsonable_python

    if isinstance(value, deque):
        return [*value]
    return str(value) if isinstance(value, PurePath) else to_jsonable_python(value)


def validate(kind: Any, data: Any) -> Any:
    """Return decoded data as `kind`, which is or contains a model. Raises MisfitError, TypeError."""
    from pydantic import ValidationError

    for schema in _schemas_with_bytes(kind):
        data = _with_bytes(data, [schema], schema.get("$defs", {}))
    try:
        # A strict model would refuse the text and the arrays in which JSON holds its times and tuples.
        return _adapter(kind).validate_python(
            data, strict=False, by_alias=not _is_ambiguous(kind), by_name=True
        )
    except ValidationError as error:
        first = error.errors()[0]
        place = "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in first["loc"])
        raise MisfitError(f"{first['msg']} - at `${place}`") from error


@lru_cache(maxsize=256)
def _adapter(kind: Any) -> TypeAdapter[Any]:
    from pydantic import TypeAdapter

    return TypeAdapter(kind)


@lru_cache(maxsize=256)
def _is_ambiguous(kind: Any) -> bool:
    """Whether a field's alias is the name of another field. Reading by aliases would then mix up their values."""
    seen = set()
    waiting = [kind]
    while waiting:
        each = waiting.pop()
        waiting += get_args(each)
        if is_model(each) and each not in seen:
            seen.add(each)
            for name, field in each.model_fields.items():
                aliases = getattr(field.validation_alias, "choices", [field.validation_alias])
                if any(other != name and other in aliases for other in each.model_fields):
                    return True
                waiting.append(field.annotation)
    return False


def _is_polymorphic() -> bool:
    return "polymorphic_serialization" in sys.modules["pydantic"].ConfigDict.__annotations__


@lru_cache(maxsize=256)
def _schemas_with_bytes(kind: Any) -> list[_Schema]:
    """Return the JSON schemas of `kind` by names and by aliases, or none if no field holds bytes."""
    from pydantic.json_schema import GenerateJsonSchema

    class Marking(GenerateJsonSchema):
        def bytes_schema(self, schema: Any) -> _Schema:  # noqa: ARG002
            return {_BYTES: True}

        def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> _Schema:  # noqa: ARG002
            return {}

        def emit_warning(self, kind: Any, detail: str) -> None:
            """Stay silent, because the warnings concern only a schema that is published."""

    schemas = [_adapter(kind).json_schema(by_alias=each, schema_generator=Marking) for each in (False, True)]
    return schemas if _BYTES in repr(schemas[0]) else []


def _with_bytes(value: Any, schemas: Sequence[Any], defined: _Schema) -> Any:
    """Decode the base64 in fields of bytes. pydantic would take the letters themselves for the bytes."""
    options = [*_options(value, schemas, defined)]
    if not options:
        return value
    if isinstance(value, dict):
        return {
            key: _with_bytes(member, [_of_member(each, key) for each in options], defined)
            for key, member in value.items()
        }
    if isinstance(value, list):
        return [
            _with_bytes(item, [_of_item(each, index) for each in options], defined)
            for index, item in enumerate(value)
        ]
    # In a union such as `str | bytes`, the value may really be text, and so stays as it is.
    texts = [each for each in options if _BYTES in each or each.get("type") == "string"]
    if isinstance(value, str) and texts and all(_BYTES in each for each in texts):
        try:
            return b64decode(value, validate=True)
        except ValueError:
            raise MisfitError(f"a field of bytes holds {value!r:.40}, which is not base64") from None
    return value


def _options(value: Any, schemas: Sequence[Any], defined: _Schema) -> Iterator[_Schema]:
    """Resolve references and unions, and leave out the models whose `Literal` fields rule out `value`."""
    for schema in (each for each in schemas if isinstance(each, dict)):
        if target := defined.get(schema.get("$ref", "").rpartition("/")[2]):
            yield from _options(value, [target], defined)
        elif members := schema.get("anyOf") or schema.get("oneOf"):
            yield from _options(value, members, defined)
        elif not isinstance(value, dict) or all(
            value.get(name, field["const"]) == field["const"]
            for name, field in schema.get("properties", {}).items()
            if "const" in field
        ):
            yield schema


def _of_member(schema: _Schema, key: str) -> Any:
    return schema.get("properties", {}).get(key, schema.get("additionalProperties"))


def _of_item(schema: _Schema, index: int) -> Any:
    first = schema.get("prefixItems", ())
    return first[index] if index < len(first) else schema.get("items")
