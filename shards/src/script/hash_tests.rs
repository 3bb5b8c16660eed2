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

fn count_pauses_of_collection(lua: &mlua::Lua) -> usize {
    lua.gc_collect().unwrap(); // frees the garbage first

    let mut pauses = 0;
    let mut pause = || {
        pauses += 1;
        Nanos(0)
    };
    let quota = Quota { time: Nanos(0), clock: Clock::Estimates };
    with_quota(quota, || with_pause(&mut pause, || lua.gc_collect().unwrap()));
    pauses
}

#[test]
fn the_collector_yields_within_a_long_table_and_between_its_steps() {
    let lua = mlua::Lua::new();
    let without_table = count_pauses_of_collection(&lua);

    lua.load("numbers = {} for n = 1, 256 * 1024 do numbers[n] = n end").exec().unwrap();
    let with_table = count_pauses_of_collection(&lua);

    assert!(without_table > 50, "{without_table}");
    assert!(with_table > without_table + 200, "{with_table} and {without_table}");
}
