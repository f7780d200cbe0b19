-- Sends the requests in the file named by the first argument (separated by NUL bytes) in random
-- order. A response is a success if its status is 200 and its body is at least as long as the second
-- argument. Prints the result as one line of JSON.

local ffi = require("ffi")
ffi.cdef("int gettimeofday(long *time, void *zone);")

-- The rate and the CPU time leave out this much after the first response, because wrk is still
-- opening connections then. Failures count from the start.
local SETTLE_SECONDS = 0.2

local threads, requests, body_bytes_min = {}, {}, 0
local timeval, settled_at = ffi.new("long[2]"), nil
succeeded, failed, began, began_cpu = 0, 0, nil, nil

local function now()
  ffi.C.gettimeofday(timeval, nil)
  return tonumber(timeval[0]) + tonumber(timeval[1]) / 1e6
end

function setup(thread)
  table.insert(threads, thread)
end

function init(args)
  local file = assert(io.open(args[1], "rb"))
  for request in file:read("*a"):gmatch("[^%z]+") do
    table.insert(requests, request)
  end
  file:close()
  body_bytes_min = tonumber(args[2])
end

function request()
  return requests[math.random(#requests)]
end

function response(status, _, body)
  if status ~= 200 or #body < body_bytes_min then
    failed = failed + 1
  elseif began then
    succeeded = succeeded + 1
  else
    settled_at = settled_at or now() + SETTLE_SECONDS
    if now() >= settled_at then
      began, began_cpu = now(), os.clock()
    end
  end
end

function done(summary, latency)
  assert(#threads == 1, "this script supports one thread")
  local thread, errors = threads[1], summary.errors
  local start = thread:get("began") or now() - summary.duration / 1e6
  print(string.format(
    '{"began": %f, "seconds": %f, "cpu_seconds": %f, "operations": %d, "errors": %d, '
      .. '"latency_us": [%d, %d, %d, %d, %d]}',
    start, now() - start, os.clock() - (thread:get("began_cpu") or 0), thread:get("succeeded"),
    thread:get("failed") + errors.connect + errors.read + errors.write + errors.timeout,
    latency:percentile(50), latency:percentile(90), latency:percentile(99),
    latency:percentile(99.9), latency.max))
end
