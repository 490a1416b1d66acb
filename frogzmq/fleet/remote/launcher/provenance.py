"""Describes the files that a launch ships, for its recipe, and records them with its output directories."""

from __future__ import annotations

from collections.abc import Iterable

from frogzmq.fabric.client import recipes
from frogzmq.fabric.client.script import DIGEST_CHARS
from frogzmq.fabric.wire.launch import JobSpec
from frogzmq.fleet.remote.launcher.contents import Contents
from frogzmq.fleet.remote.launcher.destination import job_versions
from frogzmq.fleet.remote.launcher.paths import relative_to
from frogzmq.fleet.remote.launcher.preflight import Report
from frogzmq.fleet.remote.launcher.records import DeliveryRecord, LaunchRecord, Records
from frogzmq.fleet.remote.launcher.shipping import Shipment
from frogzmq.fleet.remote.names import join_names


def describe_inputs(contents: Contents, shipment: Shipment, sweep_file: str | None) -> dict[str, str]:
    """Return the recipe's entries for the files. A sweep's file counts only as each line's arguments."""
    shared = {
        recipes.SHARE_PREFIX + share.name: share.digest[:DIGEST_CHARS]
        for share in (*shipment.shares, *shipment.models)
    }
    excluded = relative_to(contents.root, sweep_file) if sweep_file else None
    paths = [path for path in contents.input_files if path != excluded]
    return recipes.bounded(shared | recipes.describe_files(contents.root, paths))


def record_outputs(
    records: Records, contents: Contents, specs: Iterable[JobSpec], report: Report, *, has_team: bool
) -> None:
    """Record each job's output directory and recipe.

    A team compares its code and data with its checkpoint's. Other scripts may resume from files that say
    nothing about their run, so they get one warning if the results in their directories had another recipe.
    """
    stale: dict[str, list[str]] = {}
    for spec in specs:
        if not spec.output:
            continue
        recipe = recipes.describe_command(spec.script, spec.arguments) | spec.recipe
        paths = contents.output_files.get(spec.output, [])
        delivery = records.delivery(contents.root / spec.output)
        changed = recipes.differences(delivery.recipe, recipe)
        stale_recipe = {}
        if changed and not has_team and delivery.files.keys() & paths:
            stale[spec.output] = changed
            if any(source.is_finished for source in delivery.sources.values()):
                stale_recipe = delivery.recipe
        records.save_launch(
            spec.id, contents.root, spec.output, paths, recipe=recipe, stale_recipe=stale_recipe
        )
        if delivery.outdated and (launch := records.launch(spec.id)):
            _warn_about_older_files(launch, delivery, spec.output, report)
    if stale:
        changed = sorted({name for names in stale.values() for name in names})
        report(
            f"warning: The following has changed since the results in {join_names(stale)} were made: "
            f"{join_names(changed)}. The script may resume from them. To train from the start, stop this "
            "launch and repeat it with another --output."
        )


def _warn_about_older_files(
    launch: LaunchRecord, delivery: DeliveryRecord, output: str, report: Report
) -> None:
    if older := [path for path, file in launch.shipped.items() if file.digest == delivery.outdated.get(path)]:
        report(
            f"warning: This launch ships the older versions of {join_names(older)}. The newer ones may be "
            f"parts of an incomplete checkpoint, and are in {job_versions(output, delivery.job)}."
        )
