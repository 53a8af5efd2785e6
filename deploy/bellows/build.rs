//! Link settings of the executable. It is started often (launchers, and each command of the OCI runtime), and linking decides how long that takes.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

fn main() -> io::Result<()> {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rustc-check-cfg=cfg(whole, unoptimised)");
    if env::var_os("OPT_LEVEL").is_some_and(|level| level == "0") {
        println!("cargo:rustc-cfg=unoptimised");
    }
    // The client loads the system's C library, and so resolves names as other programs on a laptop do.
    if env::var_os("CARGO_FEATURE_SERVER").is_none() {
        return Ok(());
    }
    // A fixed address: a position-independent executable corrects 50,000 pointers at each start, which takes longer than the rest of a start,
    // and cannot share a megabyte of its memory. Stack, heap and mappings still get random addresses.
    println!("cargo:rustc-link-arg-bins=-no-pie");
    let libraries = ["libc.a", "libm.a", "libgcc_eh.a"].map(find_library);
    if let [Some(c), Some(m), Some(unwinder)] = &libraries
        && has_single_archive()
        && has_small_offset_table()
    {
        [c, m, unwinder].iter().for_each(|path| println!("cargo:rerun-if-changed={}", path.display()));
        let dir = PathBuf::from(env::var_os("OUT_DIR").ok_or(io::ErrorKind::NotFound)?);
        link_statically(&dir, c, m, unwinder)?;
        group_oci_functions();
    }
    Ok(())
}

/// Links the C library into the executable, which halves the rest of its start-up time.
///
/// Cargo's own setting (`+crt-static`) applies to procedural macros too, and those cannot be built with it. Instead, linker scripts in `dir`,
/// which is searched first, replace the shared libraries that the standard library asks for by their archives.
fn link_statically(dir: &Path, c: &Path, m: &Path, unwinder: &Path) -> io::Result<()> {
    fs::write(dir.join("libc.so"), format!("GROUP({} {} -lgcc)\n", c.display(), unwinder.display()))?;
    fs::write(dir.join("libm.so"), format!("INPUT({})\n", m.display()))?;
    fs::write(dir.join("libgcc_s.so"), format!("INPUT({} -lgcc)\n", unwinder.display()))?;
    println!("cargo:rustc-link-arg-bins=-L{}", dir.display());
    println!("cargo:rustc-link-arg-bins=-Wl,--no-dynamic-linker");
    println!("cargo:rustc-cfg=whole");
    Ok(())
}

/// Places the functions that short OCI commands execute next to each other, so that fewer pages are read. Release builds only: it takes the linker
/// seconds. Skipped when the user chose a linker, since not every linker reads the script.
fn group_oci_functions() {
    println!("cargo:rerun-if-changed=oci.ld");
    println!("cargo:rerun-if-env-changed=CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_LINKER");
    let is = |name: &str, value: &str| env::var_os(name).is_some_and(|found| found == value);
    let flags = env::var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();
    // `.cargo/cc` is this workspace's own wrapper of the system's compiler.
    let other_linker = env::var_os("RUSTC_LINKER").is_some_and(|linker| !Path::new(&linker).ends_with(".cargo/cc"));
    let wanted = is("PROFILE", "release") && is("CARGO_CFG_TARGET_ARCH", "x86_64");
    if wanted
        && !other_linker
        && !flags.contains("link")
        && linker_reads_scripts()
        && let Ok(folder) = env::var("CARGO_MANIFEST_DIR")
    {
        println!("cargo:rustc-link-arg-bins=-T{folder}/oci.ld");
    }
}

fn linker_reads_scripts() -> bool {
    let version = Command::new("cc").arg("-Wl,--version").output();
    let version = version.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
    version.starts_with("GNU ld") || version.contains("LLD")
}

/// Before glibc 2.34, parts of the C library are in other archives.
fn has_single_archive() -> bool {
    let gnu = env::var_os("CARGO_CFG_TARGET_ENV").is_some_and(|kind| kind == "gnu");
    gnu && find_library("libpthread.so").is_none()
}

/// On Arm, the code in Debian's `libc.a` reaches only the first 4,096 entries of the global offset table. Position-independent Rust code needs
/// more than that. GNU ld then fails, and LLD makes an executable that crashes at its start.
fn has_small_offset_table() -> bool {
    env::var_os("CARGO_CFG_TARGET_ARCH").is_none_or(|architecture| architecture != "aarch64")
        || env::var("CARGO_ENCODED_RUSTFLAGS").is_ok_and(|flags| flags.contains("relocation-model=static"))
}

/// Returns the C compiler for the target. The system's own has only the archives of the machine that builds.
fn compiler() -> Option<OsString> {
    if env::var_os("HOST") == env::var_os("TARGET") { Some("cc".into()) } else { env::var_os("RUSTC_LINKER") }
}

/// Returns where the C compiler has a library. When one is missing, the executable loads shared libraries as usual.
fn find_library(name: &str) -> Option<PathBuf> {
    let output = Command::new(compiler()?).arg(format!("-print-file-name={name}")).output().ok()?;
    let path = PathBuf::from(String::from_utf8(output.stdout).ok()?.trim());
    path.is_absolute().then_some(path)
}
