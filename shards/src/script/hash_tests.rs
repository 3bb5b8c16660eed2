//! Checks that the build has replaced Lua's string hash (`string_hash.h`).

/// Keys with equal hashes are iterated in an order that depends only on their insertion. With Lua's own
/// hash, all three sets of keys would give the same order, because it skips their last but one byte.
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
