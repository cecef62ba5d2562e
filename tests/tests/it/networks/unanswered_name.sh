# The resolver gives up after 150 s.
name_server 0 127.0.0.1
echo 'options timeout:30 attempts:5' >>resolv.conf

cluster
stop 2
touch m2.ignored
stop 3
member 3
# Shorter than the limit of a lookup.
PATIENCE=25 serves 3
