-- Pipelines several requests in each write.
-- Argument: the number of requests in a batch (default 8).

local batch

---@param args string[]
function init(args)
  batch = wrk.format():rep(tonumber(args[1]) or 8)
end

---@return string
function request()
  return batch
end
