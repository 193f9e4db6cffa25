"""Filters out generated values that break a rule which the specification cannot express.

Keys, owners, occurrences and whole bodies are limited in bytes, but JSON Schema counts characters.
They also must not contain the control characters U+0080 to U+009F, which the patterns allow.
"""

import json
import re
from urllib.parse import unquote

import schemathesis


def is_allowed(text, max_bytes):
    if not isinstance(text, str):
        return True

    # A key in a path is already percent-encoded.
    has_control_character = re.search("[\x80-\x9f]", unquote(text))
    return not has_control_character and len(text.encode("utf-8", "surrogatepass")) <= max_bytes


@schemathesis.hook
def filter_path_parameters(_context, parameters):
    return not parameters or is_allowed(parameters.get("key"), 253)


@schemathesis.hook
def filter_query(_context, query):
    query = query or {}
    return is_allowed(query.get("key"), 253) and is_allowed(query.get("occurrence"), 128)


@schemathesis.hook
def filter_body(_context, body):
    if not isinstance(body, dict):
        return True
    if len(json.dumps(body)) > 32 * 1024:
        return False
    keys = body.get("keys")
    keys = keys if isinstance(keys, list) else []
    names = [body.get("owner"), body.get("occurrence")]
    has_valid_names = all(is_allowed(name, 128) for name in names)
    return has_valid_names and all(is_allowed(key, 253) for key in keys)
