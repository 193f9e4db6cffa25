"""Filters out generated values that break a rule which the specification cannot express.

Keys, owners, occurrences and whole bodies are limited in bytes, but JSON Schema counts characters.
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
    names = [body.get("owner"), body.get("occurrence")]
    return all(fits(name, 128) for name in names) and all(fits(key, 253) for key in keys)
