"""The stages of `make test-all`. Together they run every test but those of `make soak` and `make test-vm`."""

from pathlib import Path

from .process import ROOT, output_of
from .results import Stage
from .tree import Part


def exported(name: str, value: str) -> str:
    """A statement that fails with a command in the value. As a prefix, or an argument of `export`, the assignment would not."""
    return f"{name}={value}; export {name};"


BUILD = ["tests/setup.sh clients", "tests/run.py --list >/dev/null"]
# Packages, the chart and the clusters that bound egress get the programs that users get, which are those of `make release`.
RELEASE_BUILD = "SHOAL_TEST_BUILD=1 make portable"
SHIPPED = exported("SHOAL_PROGRAMS", "$(realpath ${CARGO_TARGET_DIR:-target}/$(uname -m)-unknown-linux-gnu/release)")
LAB_TOOLS = "tests/k8s/lab.sh tools"
PACKAGED = "containerd-nydus-grpc nydus-image nydus-overlayfs nydus-p2p nydusctl nydusd nydusify shoal-node"

# With more seeds and cases than by default.
RUN = "SHOAL_ALL=1 tests/run.py"
# Three times as fast as in the debug build. The dependencies are those of the mutation test.
SIMULATIONS = (
    "SHOAL_ALL=1 cargo test --release --locked --target-dir ${CARGO_TARGET_DIR:-target}/broken -p nydus-swarm --test crowds"
    " --config=profile.release.package.nydus-{scheduler,swarm}.overflow-checks=true"
)
COMPARISON = "tests/swarm/compare.py --nodes 10 --seeds 20 --scenario ''"
# Pods in user namespaces need the lab's newer runc.
CONTAINERDS = exported("PATH", "$K8S_TOOLS/kube/bin:$PATH") + exported("SHOAL_CONTAINERD", "$(tests/setup.sh containerds)")
WITH_ENGINES = exported("SHOAL_ENGINES", "$(tests/setup.sh engines)")
SEAWEEDFS = exported("PATH", "$PATH:$(tests/setup.sh s3)")
LAST_RELEASE = "$(sed -n 's/^RELEASED := //p' Makefile)"
RELEASES = exported("SHOAL_RELEASED", f"$(tests/release.sh {LAST_RELEASE} containerd-nydus-grpc nydusd nydus-p2p)")

# The test programs that are built from `Part.SYSTEM_TESTS`.
SYSTEM_PROGRAMS = "system|nydus_tests|campaign|shoal-campaign|shoal-bench|shoal-demo"
# Groups of tests that one stage names and another one skips.
PACKAGE = ["package::"]
OF_RELEASES = ["released_"]
BY_CONTAINERD = [
    "package::differ",
    "package::settings",
    "package::installer",
    "package::pulls",
    "package::samples",
    "unconverted::parity",
    "unconverted::pulls",
    "unconverted::streamed",
    "runtime::claims",
    "archives::imported_",
    "tests::edits",
]
ENGINES = ["package::engines"]
SOAK = ["large::full_8_gib"]


def only(filters: list[str]) -> str:
    return " ".join(filters)


def without(filters: list[str]) -> str:
    return " ".join(f"--skip {text}" for text in filters)


def prose_readers() -> list[str]:
    """Filters for the modules that name a page of the manual."""
    filters: list[str] = []
    for path in map(Path, output_of("git", "grep", "--untracked", "-lE", r'"(\.\./)*docs/', "--", "*.rs").split()):
        is_top = any((ROOT / path.with_name(name)).exists() for name in ("lib.rs", "main.rs"))
        filters.append(f"{path.stem}::" if is_top else f"{path.parent.name}::{path.stem}::")
    return filters


def kubernetes() -> list[Stage]:
    lines = (ROOT / "tests/k8s/labs.txt").read_text().splitlines()
    stages: list[Stage] = []
    for name in dict.fromkeys(line.split()[0] for line in lines if line.strip() and not line.startswith("#")):
        releases = [LAST_RELEASE] if name == "k8s-sharing" else []
        preparation = [RELEASE_BUILD, LAB_TOOLS, *(f"tests/release.sh {commit} {PACKAGED}" for commit in releases)]
        command = f"{SHIPPED} tests/k8s/run.sh {name}"
        stages.append(Stage(name, Part.CODE | Part.LAB | Part.COMMANDS, [command], preparation, is_alone=True))
    return stages


def all_stages() -> list[Stage]:
    system = Part.CODE | Part.SYSTEM_TESTS
    own = Part.CODE | Part.CRATE_TESTS
    simulator = Part.CODE | Part.SIMULATOR
    manual = system | Part.COMMANDS
    prose = prose_readers()
    # Most slow tests wait for timers, so they run beside those that keep the processors busy.
    crates = f"{RUN} --programs '(?!({SYSTEM_PROGRAMS}|crowds)$).*' --marks none,slow"
    systems = f"{RUN} --programs '{SYSTEM_PROGRAMS}' --marks none,slow"
    life = "${CARGO_TARGET_DIR:-target}/debug/shoal-campaign --life --seed 1 --seconds 240 --logs ${CARGO_TARGET_DIR:-target}/life"
    # In this order, a stage of many tests mostly runs beside one of few processes, and the short ones fill the end.
    return [
        Stage("system", system, [f"{systems} {without(PACKAGE + SOAK + prose)}"], BUILD),
        Stage(
            "simulator",
            simulator,
            [f"{SIMULATIONS} -- --include-ignored", COMPARISON, "tests/swarm/broken.sh"],
            # One short rule has the simulator of the mutation test compiled.
            [f"{SIMULATIONS} --no-run", "tests/swarm/compare.py --no-run", "tests/swarm/broken.sh hash"],
        ),
        Stage("life", system, [f"{CONTAINERDS} {life}"], [*BUILD, LAB_TOOLS]),
        Stage("check", system | own | simulator, ["make check-code"], [*BUILD, "tests/setup.sh checkers"]),
        Stage(
            "containerds",
            system,
            [f"{SHIPPED} {CONTAINERDS} {RUN} --marks all {only(BY_CONTAINERD)} {without(OF_RELEASES)}"],
            [*BUILD, "tests/setup.sh machines", RELEASE_BUILD, LAB_TOOLS],
        ),
        Stage(
            "tools",
            system | own,
            [f"{SEAWEEDFS} {RUN} --marks tool {without(BY_CONTAINERD + OF_RELEASES + ENGINES + prose)}"],
            [*BUILD, "tests/setup.sh viewers", "tests/setup.sh s3"],
        ),
        Stage(
            "engines",
            manual,
            [f"{SHIPPED} {WITH_ENGINES} {RUN} --marks tool {only(ENGINES)}"],
            [*BUILD, "tests/setup.sh machines", RELEASE_BUILD, "tests/setup.sh engines"],
        ),
        Stage("packages", manual, [f"{SHIPPED} {systems} {only(PACKAGE)}"], [*BUILD, "tests/setup.sh machines", RELEASE_BUILD]),
        Stage("releases", system | own, [f"{RELEASES} {CONTAINERDS} {RUN} --marks tool {only(OF_RELEASES)}"], [*BUILD, RELEASES, LAB_TOOLS]),
        Stage(
            "prose",
            ~Part(0),
            ["make check-spelling", "make test-runner", f"{RUN} --marks none,slow,tool {only(prose)} {without(PACKAGE)}"],
            [*BUILD, "tests/setup.sh checkers"],
        ),
        # It fills the processors by itself, and its clusters take a starved node for a slow one.
        Stage("crates", own, [f"{crates} {without(prose)}"], BUILD, is_alone=True),
        Stage("quiet", system | own, [f"{SHIPPED} {RUN} --marks quiet"], [*BUILD, RELEASE_BUILD], is_alone=True),
        *kubernetes(),
    ]
