#!/bin/sh
# Uses the frogzmq on the PATH from an empty directory, so that a file which the wheel lacks is noticed.
set -eux
examples=$(cd "$(dirname "$0")/../../examples" && pwd)
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
unset PYTHONPATH
export FROGZMQ_RUNTIME_DIR="$directory/peer" OMP_NUM_THREADS=1

python -m pip check
frogzmq --version
frogzmq doctor
frogzmq lab floor homes
frogzmq sim steady --peers 20
timeout 300 frogzmq run --nproc-per-node 2 "$examples/allreduce.py"
timeout 300 frogzmq run --nproc-per-node 2 --as-backend "$examples/allreduce.py" --backend gloo
timeout 300 frogzmq doctor --device cpu
timeout 300 python "$examples/watch_contributions.py"
