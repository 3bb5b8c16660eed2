//! Checks that the build has replaced Lua's string hash (`lua_patches.h`).

/// Checks that Lua's string hash covers every byte. It builds three tables whose keys differ only
/// in a byte that the stock hash skips. With that hash all keys would collide, and all three tables
/// would iterate in the same order.
#[test]
fn all_bytes_of_a_string_are_hashed() {
    let order = |first: u8| -> String {
        let code = format!(
            "local t, order = {{}}, '' \
             for n = 1, 16 do t[string.rep('x', 65) .. string.char({first} + 3 * n) .. 'x'] = n end \
             for _, n in pairs(t) do order = order .. n .. ' ' end return order"
        );
        mlua::Lua::new().load(code).eval().unwrap()
    };
    assert!(order(0) != order(50) || order(0) != order(101));
}
