# Turns dashboard.json into a link at which the tutorial's Prometheus draws the panels. Each title becomes a comment in its query.
def query: "# \(.title)\n\(.targets[0].expr)" | gsub("[$]job"; "mechi") | gsub("[$]__rate_interval"; "1m");

.panels
| to_entries
| map("g\(.key).expr=\(.value | query | @uri)&g\(.key).tab=0&g\(.key).range_input=15m")
| "http://127.0.0.1:9091/graph?" + join("&")
