# Functions of scripts/build-static: the ways to build a static program. Sourced after common.sh. All paths are
# absolute.
. "${BASH_SOURCE%/*}/musl.sh"

static_targets=(aarch64-unknown-linux-musl armv7-unknown-linux-musleabihf arm-unknown-linux-musleabihf x86_64-unknown-linux-musl)

# These versions are known to work.
zig_packages=(ziglang==0.17.1 cargo-zigbuild==0.24.0)

missing=() # why each way failed, for the final message

known_target() {
    [[ " ${static_targets[*]} " == *" $1 "* ]] || die "unknown target '$1'" "use one of: ${static_targets[*]}"
}

# Sets up the environment for all builds.
prepare() {
    work=$1/work
    mkdir -p "$work"
    KUBE_VIP_REVISION=$(revision)
    export KUBE_VIP_REVISION
    unset CARGO_BUILD_TARGET RUSTFLAGS
}

# Prints the commit, with -dirty if the sources have changed. Prints nothing outside of git, e.g. in a tarball
# that was unpacked inside another repository.
revision() {
    [[ $(git rev-parse --show-toplevel 2>/dev/null) == "$PWD" ]] || return 0
    local commit
    commit=$(git rev-parse --verify --quiet HEAD) || return 0
    commit=${commit:0:10}
    [[ -z $(git status --porcelain -- src crates import patches build.rs Cargo.toml Cargo.lock .cargo) ]] || commit+=-dirty
    echo "$commit"
}

# quietly NAME COMMAND…: writes the output to a file. If the command fails, adds the last error to `missing`.
quietly() {
    local log=$work/${1//[\/ ]/-}.log what=$1
    shift
    have "$1" && "$@" >"$log" 2>&1 && return 0
    if [[ -s $log ]]; then what+=": $(grep -iE '^error|^E:|not found|could not|^no | lack ' "$log" | tail -n1 | cut -c1-200) (full output: $log)"; else what+=": no command '$1'"; fi
    missing+=("$what")
    return 1
}

# build TARGET WAY…: builds $package in the first way whose tools can be had. Sets built, way and took.
build() {
    local target=$1 started=$SECONDS cargo
    shift
    for way; do
        "way_$way" "$target" || continue
        cargo+=(--release --locked --package "$package" "${features[@]}" --target "$target")
        printf '%s%s%s\n' "$dim" "${cargo[*]}" "$plain" >&2
        "${cargo[@]}" || die "the build for $target failed"
        built=${CARGO_TARGET_DIR:-target}/$target/release/$package took=$((SECONDS - started))
        check_static "$built" "$target"
        return
    done
    offer_cross "$target"
    return 1
}

# Each way gets its tools, and sets `cargo` to the beginning of the command that builds.

way_rustup() {
    has_std "$1" || quietly "rustup target add $1" rustup target add "$1" || return 1
    cargo=(cargo build)
}

way_zig() {
    local venv=$work/zig
    get_std_source || return 1
    if [[ ! -x $venv/bin/cargo-zigbuild ]]; then
        rm -rf "$venv"
        quietly 'python3 -m venv (apt-get install python3-venv)' python3 -m venv "$venv" &&
            quietly "pip install ${zig_packages[*]}" "$venv/bin/pip" install -q "${zig_packages[@]}" || { rm -rf "$venv"; return 1; }
    fi
    # Zig has its own start files, so rustc must not add any.
    cargo=(env "PATH=$venv/bin:$PATH" RUSTC_BOOTSTRAP=1 "$(cargo_name "$1" RUSTFLAGS)=-Clink-self-contained=no"
        cargo-zigbuild build -Zbuild-std=std,panic_abort)
}

way_debian() {
    local arch objects=$work/debian/$1
    get_std_source || return 1
    case $1 in
    arm-*) missing+=("debian: Debian's armhf needs ARMv7"); return 1 ;;
    aarch64-*) arch=arm64 ;;
    armv7-*) arch=armhf ;;
    x86_64-*) arch=amd64 ;;
    esac
    [[ -f $objects/libunwind.a ]] || quietly "musl-dev and libgcc-dev of $arch from Debian" unpack_musl "$arch" "$objects" || return 1
    cargo=(env RUSTC_BOOTSTRAP=1 "$(cargo_name "$1" RUSTFLAGS)=-Clink-self-contained=yes -Lnative=$objects"
        cargo build -Zbuild-std=std,panic_abort)
}

get_std_source() {
    [[ -d $(rustc --print sysroot)/lib/rustlib/src/rust/library ]] || quietly 'rustup component add rust-src' rustup component add rust-src
}

# If a container engine is running, `cross` would work as well. This only suggests it, because cross changes the
# installed toolchains.
offer_cross() {
    local engine
    for engine in docker podman; do
        if have $engine && $engine info >/dev/null 2>&1; then
            missing+=("$engine is available, so you can also use cross (see cross/README.md): cargo install cross --locked; cross build --release --target $1")
            return
        fi
    done
    missing+=("cross: neither docker nor podman is running")
}

# Checks that the program is static, and starts it if this machine can run it.
check_static() {
    local file=$1 machine=${2%%-*} runner=()
    ! readelf -lW "$file" | grep -q INTERP || die "$file is not static: it needs an interpreter"
    ! readelf -dW "$file" 2>/dev/null | grep -q NEEDED || die "$file is not static: it needs shared libraries"
    [[ $machine != arm* ]] || machine=arm
    [[ $machine == "$(uname -m)" ]] || runner=("qemu-$machine-static")
    [[ $2 != arm-* ]] || runner+=(-cpu arm1176) # the oldest CPU, to find instructions that it doesn't have
    [[ ${#runner[@]} == 0 ]] || have "${runner[0]}" || return 0
    timeout 30 "${runner[@]}" "$file" --help >/dev/null || die "$file doesn't start"
}
