//! Checks that the build has replaced Lua's string hash, and added yield points (`lua_patches.h`).

use base::quota::{Clock, Quota, with_pause, with_quota};
use base::time::Nanos;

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

#[test]
fn the_collector_yields_while_it_marks_a_long_table() {
    let lua = mlua::Lua::new();
    lua.load("numbers = {} for n = 1, 100 * 1024 do numbers[n] = n end").exec().unwrap();

    let mut pauses = 0;
    let mut pause = || {
        pauses += 1;
        Nanos(0)
    };
    let quota = Quota { time: Nanos(0), clock: Clock::Estimates };
    with_quota(quota, || with_pause(&mut pause, || lua.gc_collect().unwrap()));

    assert!(pauses >= 100, "{pauses}");
}
