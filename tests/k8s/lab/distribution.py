#!/usr/bin/python3
"""Stands in for k3s, RKE2 or k0s: writes the files of containerd and kubelet at each start, and runs both until one ends."""

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import time
import tomllib
from pathlib import Path

CRI = "io.containerd.grpc.v1.cri"
SOURCES = Path("/etc/generator")
IS_1_X = subprocess.check_output(["containerd", "--version"], text=True).split()[2].lstrip("v").startswith("1.")


def toml(table: dict, path: tuple[str, ...] = ()) -> str:
    """Prints a table without its own header."""
    values, tables = "", ""
    for key, value in table.items():
        inner = (*path, json.dumps(key))
        if isinstance(value, dict):
            tables += f"[{'.'.join(inner)}]\n{toml(value, inner)}"
        elif value and isinstance(value, list) and isinstance(value[0], dict):
            tables += "".join(f"[[{'.'.join(inner)}]]\n{toml(entry, inner)}" for entry in value)
        else:
            values += f"{key} = {json.dumps(value)}\n"
    return values + tables


def merge(table: dict, patch: dict) -> None:
    for key, value in patch.items():
        if isinstance(value, dict):
            merge(table.setdefault(key, {}), value)
        else:
            table[key] = value


def write(path: Path, text: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def settings(hosts: str) -> dict:
    """Returns the lab's settings, in the version of the file that this containerd has."""
    cri = tomllib.loads((SOURCES / "config.toml").read_text())["plugins"][CRI]
    cri["containerd"] |= {"snapshotter": "overlayfs", "disable_snapshot_annotations": True}
    cri["registry"]["config_path"] = hosts
    if IS_1_X:
        return {"version": 2, "plugins": {CRI: cri}}
    images = cri.pop("containerd") | {"registry": cri.pop("registry"), "pinned_images": {"sandbox": cri.pop("sandbox_image")}}
    cri["cni"] = {"bin_dirs": [cri["cni"]["bin_dir"]]}
    return {"version": 3, "plugins": {"io.containerd.cri.v1.images": images, "io.containerd.cri.v1.runtime": cri}}


def rancher(name: str, socket: str) -> tuple[list[str], list[str]]:
    agent = Path("/var/lib/rancher") / name / "agent"
    etc = agent / "etc/containerd"
    main = settings(f"{etc}/certs.d")
    main["imports"] = [f"{etc}/config{'' if IS_1_X else '-v3'}.toml.d/*.toml"]
    main |= {"root": f"{agent}/containerd", "state": "/run/k3s/containerd", "grpc": {"address": socket}}
    config = write(etc / "config.toml", toml(main))
    defaults = write(agent / f"etc/kubelet.conf.d/00-{name}-defaults.conf", (SOURCES / "kubelet.yaml").read_text())
    return ["-c", str(config)], [f"--config-dir={defaults.parent}"]


def k0s(socket: str) -> tuple[list[str], list[str]]:
    drop_ins = Path("/etc/k0s/containerd.d")
    drop_ins.mkdir(parents=True, exist_ok=True)
    files = {path: tomllib.loads(path.read_text()) for path in sorted(drop_ins.glob("*.toml"))}
    patches = {path: file for path, file in files.items() if CRI in file.get("plugins", {})}
    main = settings("")
    if IS_1_X:
        for patch in patches.values():
            merge(main, patch)
        merged = write(Path("/run/k0s/containerd-cri.toml"), toml(main))
        main = {"version": 2, "imports": [str(path) for path in [*files, merged] if path not in patches]}
    elif patches or any(file.get("version", 3) != 3 for file in files.values()):
        sys.exit("a drop-in is not of version 3")
    else:
        main["imports"] = [f"{drop_ins}/*.toml"]
    config = write(Path("/etc/k0s/containerd.toml"), "# k0s_managed=true\n" + toml(main))
    own = write(Path("/run/k0s/kubelet/config.yaml"), (SOURCES / "kubelet.yaml").read_text())
    return ["--root=/var/lib/k0s/containerd", "--state=/run/k0s/containerd", f"--address={socket}", f"--config={config}"], [f"--config={own}"]


def run() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("name", choices=["k3s", "rke2", "k0s"])
    parser.add_argument("--kubelet-extra-args", default="")
    options = parser.parse_args()
    socket = "/run/k0s/containerd.sock" if options.name == "k0s" else "/run/k3s/containerd/containerd.sock"
    containerd, kubelet = k0s(socket) if options.name == "k0s" else rancher(options.name, socket)
    kubelet += ["--kubeconfig=/etc/kubernetes/kubeconfig", f"--container-runtime-endpoint=unix://{socket}"]

    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    children = [subprocess.Popen(["containerd", *containerd])]
    try:
        while children[0].poll() is None and subprocess.run(["ctr", "-a", socket, "version"], capture_output=True).returncode:
            time.sleep(0.2)
        if children[0].returncode is None:
            children.append(subprocess.Popen([shutil.which("kubelet") or "k3s-agent", *kubelet, *options.kubelet_extra_args.split()]))
            os.wait()
        sys.exit("containerd or kubelet has ended")
    finally:
        for child in reversed(children):
            child.terminate()
            child.wait()


run()
