-- Sends requests to several virtual hosts in turn, to load several routes of a proxy.
-- Arguments: the host names.

local requests, turn = {}, 0

---@param hosts string[]
function init(hosts)
  assert(#hosts > 0, "expected host names after --")
  for index, host in ipairs(hosts) do
    requests[index] = wrk.format(nil, nil, { Host = host })
  end
end

---@return string
function request()
  turn = turn % #requests + 1
  return requests[turn]
end
