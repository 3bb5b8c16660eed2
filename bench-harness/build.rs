//! Exports Lua's C API from the binary, so that scripts can load C modules such as `cjson`. Also
//! describes the build, since counts of instructions depend on it.

use std::env;
use std::path::PathBuf;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-link-arg-bins=-Wl,--export-dynamic-symbol=lua_*");
    println!("cargo::rustc-link-arg-bins=-Wl,--export-dynamic-symbol=luaL_*");

    let variable = |name| env::var(name).expect("Cargo sets it");
    let version = Command::new(variable("RUSTC")).arg("--version").output().expect("rustc runs");
    println!("cargo::rustc-env=BUILD_COMPILER={}", String::from_utf8_lossy(&version.stdout).trim());
    println!("cargo::rustc-env=BUILD_TARGET={}", variable("TARGET"));
    // `PROFILE` says "release" for every profile that inherits from it. The path has the real name.
    let out_dir = PathBuf::from(variable("OUT_DIR"));
    let profile = out_dir.iter().rev().skip_while(|name| *name != "build").nth(1);
    println!("cargo::rustc-env=BUILD_PROFILE={}", profile.unwrap_or_default().display());
}
