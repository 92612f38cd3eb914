#!/bin/bash
# Installs or upgrades a node as a service of systemd: deploy/systemd/README.md.
set -euo pipefail
umask 022

HERE=$(dirname "$(realpath "$0")")
readonly HERE PREFIX=/opt/distroml SETTINGS=/etc/distroml
readonly UNIT=/etc/systemd/system/distroml-node.service

usage() {
  cat <<END
Usage: $0 [OPTION]...
Install or upgrade a DistroML node. A node that runs is not restarted.

  --from PATH     a checkout or wheel (default: this checkout)

These are kept from one run to the next:
  --config FILE   the node's settings; start from $HERE/node.toml
  --certs DIR     with ca.crt, NAME.crt, NAME.key and perhaps admin-token
  --name NAME     of the node (default: as in its settings, or the host's short name)
  --extras LIST   such as s3,oidc
  --python PATH   3.11 or newer (default: python3)
  --torch-build B cpu, cu126, cu130, rocm or the URL of an index (default, or '': pip's own torch)
  --limits        let jobs have limits of memory and CPU time
END
}

fail() {
  echo "install.sh: $*" >&2
  exit 2
}

read_options() {
  local option
  from=$HERE/../.. config=$SETTINGS/node.toml certs='' name='' extras='' python=python3 limits='' torch_build=''
  # shellcheck source=/dev/null
  [[ ! -f $PREFIX/options ]] || source "$PREFIX/options"
  while (($#)); do
    case $1 in
      --*=*) set -- "${1%%=*}" "${1#*=}" "${@:2}" ;;
      --from | --config | --certs | --name | --extras | --python | --torch-build)
        (($# > 1)) || fail "$1 needs a value."
        option=${1#--}
        printf -v "${option//-/_}" %s "$2"
        shift 2
        ;;
      --limits) limits=yes && shift ;;
      -h | --help) usage && exit ;;
      *) fail "'$1' is not an option; see --help." ;;
    esac
  done
}

check_options() {
  ((EUID == 0)) || fail "run this as root."
  command -v systemctl >/dev/null || fail "this host has no systemd; see 'distroml up --help'."
  [[ -f $config ]] || fail "there is no $config; give --config with your copy of $HERE/node.toml."
  [[ -d $from/distroml/node || (-f $from && $from == *.whl) ]] ||
    fail "$from is neither a checkout nor a wheel of DistroML; name one with --from."
  from=$(realpath "$from") # pip would look a bare name up in the package index
  "$python" -I -c 'import ensurepip, tomllib' 2>/dev/null ||
    fail "$python is not Python 3.11 or newer with venv (Debian: python3-venv); name one with --python."
  python=$("$python" -I -c 'import os, sys; print(os.path.realpath(sys.executable))')
}

# Each version has an environment of its own, and its programs name that one and not the link
# 'current'. So a running node and its workers keep the files that they started with.
install_release() {
  local wheel=$from pins=${from%/*}/constraints.txt digest
  if [[ -d $from ]]; then
    "$python" -I -m venv "$scratch/build"
    # With a fixed date, the same sources give the same wheel.
    SOURCE_DATE_EPOCH=315532800 PYTHONDONTWRITEBYTECODE=1 \
      "$scratch/build/bin/pip" wheel --quiet --no-deps -w "$scratch" "$from"
    wheel=$(echo "$scratch"/*.whl) pins=$from/constraints.txt
  fi
  [[ -f $pins ]] || pins=/dev/null
  digest=$(echo "$python $extras${torch_build:+ $torch_build}" | cat - "$wheel" "$pins" | sha256sum)
  release=$PREFIX/releases/${digest:0:12}
  [[ ! -f $release/.complete ]] || return 0
  echo "Installing ${wheel##*/} into $release ..."
  "$python" -I -m venv --clear "$release"
  [[ -z $torch_build ]] || "$release/bin/python" -I "$HERE/../../distroml/deploy/torch_build.py" -- "$torch_build" "$pins" || {
    rm -rf "$release"
    fail "--torch-build failed, as it says above; the service is unchanged."
  }
  "$release/bin/pip" install --quiet -c "$pins" "$wheel${extras:+[$extras]}" || {
    rm -rf "$release"
    fail "pip failed, as it says above; the service is unchanged."
  }
  sync --file-system "$release"
  touch "$release/.complete"
}

add_user() {
  id distroml &>/dev/null ||
    useradd --system --user-group --home-dir /var/lib/distroml --shell /usr/sbin/nologin distroml
  setpriv --reuid distroml --regid distroml --init-groups \
    env "$release/bin/distroml-node" --version >/dev/null ||
    fail "the user distroml cannot run $release; give --python one that all users may read."
}

# Sets $name and $isolated, and leaves the new keys in $scratch/keys.
check_settings() {
  local facts
  facts=$("$release/bin/python" "$HERE/check_settings.py" "$config" "$name" "$certs" "$scratch/keys") ||
    fail "the service is unchanged."
  read -r name isolated <<<"$facts"
}

# put MODE GROUP SOURCE TARGET: whole or not at all.
put() {
  install -D -m "$1" -g "$2" "$3" "$4.new"
  sync "$4.new"
  mv -T "$4.new" "$4"
}

install_settings() {
  local file
  for file in "$scratch"/keys/*; do
    [[ ! -f $file ]] || put 640 distroml "$file" "$SETTINGS/${file##*/}"
  done
  put 640 distroml "$config" "$SETTINGS/node.toml"
  printf 'name=%q extras=%q python=%q limits=%q torch_build=%q\n' \
    "$name" "$extras" "$python" "$limits" "$torch_build" >"$scratch/options"
  put 644 root "$scratch/options" "$PREFIX/options"
}

install_unit() {
  local version variant=limits
  put 644 root "$HERE/distroml-node.service" "$UNIT"
  # Also without needrestart, which may be installed later.
  put 644 root "$HERE/needrestart.conf" /etc/needrestart/conf.d/distroml.conf
  printf '[Service]\nEnvironment=DISTROML_NAME=%s\n' "$name" >"$scratch/name.conf"
  put 644 root "$scratch/name.conf" "$UNIT.d/10-name.conf"
  [[ -z $isolated ]] || put 644 root "$HERE/project-users.conf" "$UNIT.d/10-project-users.conf"
  if [[ $limits ]]; then
    read -r _ version _ <<<"$(systemctl --version)"
    ((${version%%[!0-9]*} >= 254)) || variant='limits-before-254'
    put 644 root "$HERE/$variant.conf" "$UNIT.d/10-limits.conf"
  fi
}

activate() {
  ln -sfT "$release" "$PREFIX/current.new"
  mv -T "$PREFIX/current.new" "$PREFIX/current"
  systemctl --quiet enable distroml-node
  if [[ ! -d /run/systemd/system ]]; then
    echo "Node $name is installed. systemd is not running here; it starts the node at boot."
    return
  fi
  systemctl daemon-reload
  if systemctl --quiet is-active distroml-node; then
    echo "Node $name runs as before. To use what has changed: systemctl restart distroml-node"
  else
    systemctl start distroml-node
    echo "Node $name is starting. Its log: journalctl -fu distroml-node"
  fi
}

read_options "$@"
check_options
mkdir -p "$PREFIX/releases"
(umask 077 && touch "$PREFIX/.lock") # or any user could hold it
exec 9>"$PREFIX/.lock"
flock --nonblock 9 || fail "another install.sh is running; wait for it."
scratch=$(mktemp -d "$PREFIX/.scratch.XXXXXX") # /tmp may not allow programs
trap 'rm -rf "$scratch"' EXIT
install_release
check_settings
add_user
# In this order, the node is never root with settings that would run jobs as root.
[[ $isolated ]] || rm -f "$UNIT.d/10-project-users.conf"
install_settings
install_unit
activate
