# redis-rb writes to the primary, reads from a replica, and follows a failover. It checks each role with ROLE.
# Arguments: SENTINEL_PORT:DIRECT_PORT:PID of each node.
require "redis"

sentinels = ARGV.map { |node| { host: "127.0.0.1", port: node.to_i } }
primary, replica = %i[master slave].map { |role| Redis.new(url: "redis://mymaster", sentinels: sentinels, role: role) }

# A busy machine can fail over at any time.
def served
  yield
rescue Redis::BaseConnectionError, Redis::CommandError => e
  puts e.message
  sleep 0.05
  retry
end

served { primary.set("client", "ruby") }
raise "a stale read" unless served { replica.get("client") } == "ruby"

port = -> { served { primary.ping && primary.connection[:port] } }
first = port.call
while port.call == first
  served { Redis.new(sentinels[0]).sentinel("failover", "mymaster") }
  20.times { sleep 0.05 if port.call == first }
end
raise "a lost write" unless served { primary.getset("client", "moved") && replica.get("client") } == "moved"
puts "ok"
