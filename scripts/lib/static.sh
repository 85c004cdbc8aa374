# Functions of scripts/build-static: the ways to build a static program, and their common flags. Sourced after
# common.sh. All paths are absolute.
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
    export CARGO_TARGET_DIR=$work/cargo
    KUBE_VIP_REVISION=$(revision)
    SOURCE_DATE_EPOCH=$(git log -1 --format=%ct 2>/dev/null || echo 0)
    export KUBE_VIP_REVISION SOURCE_DATE_EPOCH
    unset CARGO_BUILD_TARGET RUSTFLAGS
    has_std_source=
    sysroot=$(rustc --print sysroot)
    cargo_home=${CARGO_HOME:-$HOME/.cargo}
    # The build removes the paths of the crates from the program, so they must have been downloaded before.
    quietly 'cargo fetch' cargo fetch --locked --target x86_64-unknown-linux-musl || true
    if [[ -f $sysroot/lib/rustlib/src/rust/library/std/Cargo.toml ]] || quietly rust-src rustup component add rust-src; then
        has_std_source=1
    fi
}

# Prints the commit, with -dirty if the sources have changed. Prints nothing outside of git, e.g. in a tarball
# that was unpacked inside another repository.
revision() {
    [[ $(git rev-parse --show-toplevel 2>/dev/null) == "$PWD" ]] || return 0
    local commit
    commit=$(git rev-parse --verify --quiet HEAD) || return 0
    commit=${commit:0:10}
    [[ -z $(git status --porcelain -- src import patches build.rs Cargo.toml Cargo.lock .cargo scripts/build-static scripts/lib) ]] || commit+=-dirty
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

# build TARGET WAY…: builds $package. Tries each way until one works. Sets built, way, std and took.
build() {
    local target=$1 started
    shift
    for way; do
        started=$SECONDS
        if "way_$way" "$target"; then
            built=$CARGO_TARGET_DIR/$target/release/$package took=$((SECONDS - started))
            check_static "$built" "$target"
            return
        fi
    done
    offer_cross "$target"
    return 1
}

# compile TARGET CARGO -- RUSTFLAG…: runs cargo with the flags that all ways share. The flags after -- only apply to
# the last step, linking, so that all ways can share the other compiled files.
compile() {
    local target=$1 command=("$2" rustc --release --locked --package "$package" --bin "$package" "${features[@]}" --target "$1") flags crates
    shift 3
    # The C code needs no C library, but a compiler for the target. cargo-zigbuild has its own.
    if [[ $way == zig ]]; then unset "CC_${target//-/_}"; else export "CC_${target//-/_}=clang"; fi
    std=ready-made
    if [[ $has_std_source ]]; then
        # Stable Rust only accepts these options with RUSTC_BOOTSTRAP.
        export RUSTC_BOOTSTRAP=1
        # The programs have no symbols, so the code that prints them in a backtrace is useless (14 KB).
        local std_features=optimize_for_size
        if grep -q backtrace-trace-only "$sysroot/lib/rustlib/src/rust/library/sysroot/Cargo.toml"; then std_features+=,backtrace-trace-only; fi
        command+=(-Zbuild-std=std,panic_abort "-Zbuild-std-features=$std_features")
        std=own
    fi
    printf '%s%s, way %s: %s%s\n' "$dim" "$target" "$way" "${command[*]}" "$plain" >&2
    # Leave out tables for unwinding: with panic = "abort", nothing uses them. Replace absolute paths of this
    # machine. If several prefixes match, rustc uses the last one.
    flags=(-Cforce-unwind-tables=no --remap-path-prefix="$sysroot/lib/rustlib/src/rust/library=library"
        --remap-path-prefix="$cargo_home=cargo")
    for crates in "$cargo_home"/registry/src/*; do flags+=(--remap-path-prefix="$crates=crates"); done
    # Leave out the source lines of panics, which saves 65 KB: then the code for all panics with the same text can be
    # merged. Programs built with `cargo build --release` have them.
    [[ ! $has_std_source ]] || flags+=(-Zlocation-detail=none)
    # Make the program smaller: merge functions that only differ in constants, and move repeated instructions into
    # functions (outlining). Not the latter for 32-bit ARM, where some programs then crash or hang (LLVM 22).
    local shared=--enable-global-merge-func runs=' --enable-machine-outliner=always --machine-outliner-reruns=3'
    # x86_64 has few registers. Values that are computed early have to be kept on the stack, which costs 49 KB.
    local fewer_spills
    printf -v fewer_spills ' --%s' disable-machine-licm disable-machine-cse disable-licm-promotion licm-mssa-optimization-cap=0 enable-pre=false \
        sink-insts-to-avoid-spills split-spill-mode=size inline-max-stacksize=128 tail-merge-size=1
    case $target in
    aarch64-*) shared+=$runs ;;
    # Use the shorter Thumb instructions, which every ARMv7 has.
    armv7-*) flags+=(-Ctarget-feature=+thumb-mode) ;;
    # Outlining needs the frame pointer here, because a call changes the stack pointer.
    x86_64-*) shared+=$runs$fewer_spills flags+=(-Cforce-frame-pointers=yes) ;;
    esac
    CARGO_ENCODED_RUSTFLAGS=$(IFS=$'\x1f'; echo "${flags[*]}") quietly "$package-$target-$way" "${command[@]}" -- -Cllvm-args="$shared" "$@"
}

way_rustup() {
    # Merge identical functions. Leave out LLVM's unwinder, which a panic would use for its backtrace: there are no
    # tables for it to read. getpid takes its place, because it has no effect.
    local flags=(-Clinker=rust-lld -Clink-arg=--icf=all -Clink-arg=--defsym=_Unwind_Backtrace=getpid -Clink-arg=--defsym=_Unwind_GetIP=getpid)
    local libc=$sysroot/lib/rustlib/$1/lib/self-contained/libc.a
    [[ -d ${libc%/*} ]] || quietly "rustup target add $1" rustup target add "$1" || return 1
    # Pack the relocations of position-independent programs, if this version of musl (1.2.4 or newer) supports it.
    if [[ $1 == x86_64-* ]] && grep -aqE '1\.2\.([4-9]|[1-9][0-9])' "$libc"; then flags+=(-Clink-arg=--pack-dyn-relocs=relr); fi
    compile "$1" cargo -- "${flags[@]}"
}

way_zig() {
    local venv=$work/zig
    needs_std_source || return 1
    if [[ ! -x $venv/bin/cargo-zigbuild ]]; then
        rm -rf "$venv"
        quietly 'python3 -m venv (apt-get install python3-venv)' python3 -m venv "$venv" &&
            quietly "pip install ${zig_packages[*]}" "$venv/bin/pip" install -q "${zig_packages[@]}" || { rm -rf "$venv"; return 1; }
    fi
    # Zig has its own start files, so rustc must not add any.
    PATH=$venv/bin:$PATH compile "$1" cargo-zigbuild -- -Clink-self-contained=no
}

way_debian() {
    local arch objects=$work/debian/$1
    needs_std_source || return 1
    case $1 in
    arm-*) missing+=("debian: Debian's armhf needs ARMv7"); return 1 ;;
    aarch64-*) arch=arm64 ;;
    armv7-*) arch=armhf ;;
    x86_64-*) arch=amd64 ;;
    esac
    [[ -f $objects/libunwind.a ]] || quietly "musl-dev and libgcc-dev of $arch from Debian" unpack_musl "$arch" "$objects" || return 1
    compile "$1" cargo -- -Clinker=rust-lld -Clink-self-contained=yes -Lnative="$objects"
}

needs_std_source() {
    [[ $has_std_source ]] || { missing+=("$way: the source of the standard library is missing: rustup component add rust-src"); return 1; }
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
