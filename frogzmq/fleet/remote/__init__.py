"""Remote launch: workers that run jobs for other machines, and the launcher that starts those jobs."""
