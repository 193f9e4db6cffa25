"""Filters out generated values that exceed a limit in bytes.

Keys, owners and whole bodies are limited in bytes. The specification cannot express that, because
JSON Schema counts characters.
"""

import json

import schemathesis


def fits(text, max_bytes):
    return not isinstance(text, str) or len(text.encode("utf-8", "surrogatepass")) <= max_bytes


@schemathesis.hook
def filter_path_parameters(_context, parameters):
    return not parameters or fits(parameters.get("key"), 253)


@schemathesis.hook
def filter_body(_context, body):
    if not isinstance(body, dict):
        return True
    if len(json.dumps(body)) > 32 * 1024:
        return False
    keys = body.get("keys")
    keys = keys if isinstance(keys, list) else []
    return fits(body.get("owner"), 128) and all(fits(key, 253) for key in keys)
