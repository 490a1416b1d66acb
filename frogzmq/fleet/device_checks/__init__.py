"""The checks of ``frogzmq doctor --device``. ``frogzmq.cli.doctor.device_report`` runs them."""
