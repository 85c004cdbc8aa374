//! argv → exit code; everything else is in the library.

fn main() -> std::process::ExitCode {
    kube_vip::cli::main()
}

/// Replaces the unwinder's walk through the stack, which a panic asks for after its message if
/// `RUST_BACKTRACE` is set. A static release has no tables for that walk (see build.rs).
///
/// Because this is Rust code, the optimizer sees that the callback is never called, and leaves out
/// the standard library's readers of symbols and debug information. That saves 170 kB.
#[cfg(no_unwind_tables)]
#[allow(unsafe_code)]
// SAFETY: the signature is that of the C function, and only the code for backtraces calls it.
#[unsafe(no_mangle)]
extern "C" fn _Unwind_Backtrace(_callback: *const (), _argument: *mut ()) -> std::ffi::c_int {
    std::process::abort()
}
