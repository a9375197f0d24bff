#!/bin/bash
# Starts the server and four clinics on this machine.
cd "$(dirname "$0")"

python server.py &
sleep 3

for i in 0 1 2 3; do
    python client.py --partition-id $i --num-partitions 4 &
done

wait
