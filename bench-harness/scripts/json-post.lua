-- Posts the same JSON document in every request.

wrk.method = "POST"
wrk.headers["Content-Type"] = "application/json"
wrk.body = '{"item": "book", "quantity": 2}'
