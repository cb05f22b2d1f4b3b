"""`python -m tests.benchmarks.lora_hosts FOLDER`: experiments/examples/shakespeare_lora.py on four hosts at 10 Mbit/s."""

import sys
from pathlib import Path

import transformers

from experiments.examples import shakespeare_lora
from tests import netlab

HOSTS = 4

if __name__ == "__main__":
    if reason := netlab.unavailable():
        sys.exit(reason)
    for kind in (transformers.AutoTokenizer, transformers.AutoModelForCausalLM):
        kind.from_pretrained(shakespeare_lora.MODEL)  # the hosts reach only each other, and read the cache
    command = [sys.executable, "-m", shakespeare_lora.__name__, str(Path(sys.argv[1]).resolve()), *sys.argv[2:]]
    with netlab.bridged(HOSTS, "10mbit") as hosts:
        print(hosts.everywhere(["env", "HF_HUB_OFFLINE=1", "LOCAL_RANK=0", "LOCAL_WORLD_SIZE=1", *command], 3600)[0])
