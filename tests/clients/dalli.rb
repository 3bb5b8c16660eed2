# What Rails applications do through Dalli, in the binary protocol. Argument: the memcached port.
require "dalli"

def check(found, expected)
  raise "expected #{expected.inspect}, not #{found.inspect}" unless found == expected
end

client = Dalli::Client.new("127.0.0.1:#{ARGV[0]}", namespace: "app", socket_timeout: 30)
client.set("user", { name: "Ada" }, 100)
client.cas("user") { |user| user.merge(age: 36) }
check client.get("user"), { name: "Ada", age: 36 }
check client.fetch("page") { "x" * 100_000 }.size, 100_000
check client.get_multi("user", "page", "missing").keys.sort, %w[page user]
check client.add("user", 1), false
check [client.incr("count", 1, 0, 5), client.incr("count", 2)], [5, 7]
client.delete("user")
check client.get("user"), nil
