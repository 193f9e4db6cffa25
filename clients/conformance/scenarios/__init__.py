"""The scenarios, by subject. The runner imports every module of this package."""
