"""All machines at a glance: in a terminal, in a browser, as metrics."""
