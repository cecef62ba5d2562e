# Turns dashboard.json into links at which the tutorial's Prometheus draws the panels. Each title becomes a comment in its query.
def query: "# \(.title)\n\(.targets[0].expr)" | gsub("[$]job"; "mechi") | gsub("[$]__rate_interval"; "1m");

# Debian's Prometheus draws at most ten graphs on a page.
range(0; .panels | length; 10) as $first
| .panels[$first:$first + 10]
| to_entries
| map("g\(.key).expr=\(.value | query | @uri)&g\(.key).tab=0&g\(.key).range_input=15m")
| "http://127.0.0.1:9091/classic/graph?" + join("&")
