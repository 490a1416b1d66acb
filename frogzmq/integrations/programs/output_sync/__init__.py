"""``--sync-output``: gives each machine of a job the others' changes to the output directory, at barriers."""
