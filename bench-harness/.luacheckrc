std = "lua51"
files["bench-harness/scripts"] = { globals = { "wrk", "setup", "init", "request", "response", "done" } }
-- This file replaces functions of the standard library.
files["bench-harness/src/script/luajit.lua"] = { globals = { "io", "math", "os", "string" } }
