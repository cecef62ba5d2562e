version: 1
# The script of the hook's pod.
migration: succeed=0ms
