# shellcheck shell=bash
# Installs Python packages for the scripts that start pytest.

# Makes the virtual environment DIRECTORY, with the packages of a file of requirements. If it has them already, this
# needs no network. DIRECTORY must be a real path, since the environment's programs contain it.
#
# usage: install_venv DIRECTORY REQUIREMENTS
install_venv() (
    mkdir -p "$1"
    # Two checks may share an environment.
    exec 9> "$1/lock"
    flock 9
    [ -x "$1/bin/pip" ] || python3 -m venv "$1"
    "$1/bin/pip" install -q --disable-pip-version-check --no-compile -r "$2"
)
