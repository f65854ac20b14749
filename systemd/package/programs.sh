# What the other scripts know of a directory of programs. For those of another architecture, NATIVE names the same programs for this one.

# machine_of PROGRAMS: as `uname -m` prints it.
machine_of() {
  # The field e_machine of ELF.
  case $(($(od -An -j18 -N1 -tu1 "$1/nydusd"))) in 62) echo x86_64 ;; 183) echo aarch64 ;; *) uname -m ;; esac
}

# architecture_of PROGRAMS: as Debian and OCI name it.
architecture_of() { machine_of "$1" | sed 's/x86_64/amd64/; s/aarch64/arm64/'; }

is_native() { [ "$(machine_of "$1")" = "$(uname -m)" ]; }

# runnable PROGRAMS: prints a directory with the same programs, which run here.
runnable() { if is_native "$1"; then realpath "$1"; else realpath "${NATIVE:?name the programs for this machine}"; fi; }

version_of() { "$(runnable "$1")/nydus-p2p" --version | sed 's/.* //'; }
