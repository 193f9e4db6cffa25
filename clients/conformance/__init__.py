"""The conformance suite of the client libraries. README.md describes it."""
