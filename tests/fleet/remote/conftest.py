from support.storage.windows import no_symlinks, windows_rules  # noqa: F401  fixtures
