#!/usr/bin/env python3
"""wheels.py DIR PROJECT...: writes a static package index, in which each project has a wheel with one empty module.
That of `large` also has 16 MB of data."""
import os
import pathlib
import sys
import zipfile

for project in sys.argv[2:]:
    folder = pathlib.Path(sys.argv[1], "simple", project)
    folder.mkdir(parents=True)
    name = f"{project}-1.0-py3-none-any.whl"
    with zipfile.ZipFile(folder / name, "w") as wheel:
        wheel.writestr(f"{project}.py", "")
        if project == "large":
            wheel.writestr("large.bin", os.urandom(16_000_000))
        wheel.writestr(f"{project}-1.0.dist-info/METADATA", f"Metadata-Version: 2.1\nName: {project}\nVersion: 1.0\n")
        wheel.writestr(f"{project}-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{project}-1.0.dist-info/RECORD", "")
    (folder / "index.html").write_text(f'<!DOCTYPE html><a href="{name}">{name}</a>')
