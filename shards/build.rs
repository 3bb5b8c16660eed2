//! Builds Lua 5.1 with the changes of `src/script/lua_patches.h`.
//!
//! Unsafe because `lua_src` takes compiler flags only from the environment.
#![allow(unsafe_code)]

use std::{env, fs, io, path::Path};

const HEADER: &str = "src/script/lua_patches.h";

fn main() -> io::Result<()> {
    println!("cargo:rerun-if-changed={HEADER}");
    // CFLAGS is split at spaces, so it cannot contain a path. CPATH can.
    let out_dir = env::var_os("OUT_DIR").ok_or(io::ErrorKind::NotFound)?;
    fs::copy(HEADER, Path::new(&out_dir).join("lua_patches.h"))?;
    let inherited = env::var_os("CPATH");
    let paths = inherited.iter().flat_map(env::split_paths).chain([out_dir.into()]);
    let cpath = env::join_paths(paths).map_err(io::Error::other)?;
    // Scripts get the same results on Arm, where `char` is unsigned and `a - b * c` is rounded once.
    let own_flags = " -DLUA_USER_H=<lua_patches.h> -fsigned-char -ffp-contract=off";
    let cflags = env::var("CFLAGS").unwrap_or_default() + own_flags;
    // SAFETY: this program has no other thread yet.
    unsafe {
        env::set_var("CPATH", cpath);
        env::set_var("CFLAGS", cflags);
    }
    let lua = lua_src::Build::new().build(lua_src::Lua51);
    println!("cargo:rustc-link-search=native={}", lua.lib_dir().display());
    // mlua is linked after this crate, and GNU ld does not go back for the symbols that it needs.
    println!("cargo:rustc-link-lib=static:+whole-archive=lua5.1");
    Ok(())
}
