-- Spreads requests over several API keys and counts the responses by status, to test a rate limit.
-- Argument: the number of keys (default 100).

-- luacheck: globals statuses
statuses = {} -- global, so that done() can read it from each thread

local threads, requests = {}, {}

---@param thread userdata
function setup(thread)
  threads[#threads + 1] = thread
end

---@param args string[]
function init(args)
  for key = 1, tonumber(args[1]) or 100 do
    wrk.headers["X-Api-Key"] = "key-" .. key
    requests[key] = wrk.format()
  end
end

---@return string
function request()
  return requests[math.random(#requests)]
end

---@param status integer
function response(status)
  statuses[status] = (statuses[status] or 0) + 1
end

function done()
  local totals = {}
  for _, thread in ipairs(threads) do
    for status, count in pairs(thread:get("statuses")) do
      totals[status] = (totals[status] or 0) + count
    end
  end
  for status = 100, 599 do
    if totals[status] then
      print(("status %d: %d"):format(status, totals[status]))
    end
  end
end
