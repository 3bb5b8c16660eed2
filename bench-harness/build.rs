//! Exports Lua's C API from the binary, so that scripts can load C modules such as `cjson`.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-link-arg-bins=-Wl,--export-dynamic-symbol=lua_*");
    println!("cargo::rustc-link-arg-bins=-Wl,--export-dynamic-symbol=luaL_*");
}
