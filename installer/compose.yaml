# Three machines in containers, to try out how a cluster behaves: docker compose --file installer/compose.yaml up
# Containers on one computer fail together. For real use, start one container on each of three computers.
x-machine: &machine
  image: ringfort
  restart: unless-stopped

services:
  n1:
    <<: *machine
    hostname: n1
    ports: ["7481:7480"]
    volumes: ["n1:/data"]
    healthcheck: { test: ["CMD", "/ringfort", "status"], interval: 2s, start_period: 60s }
  invite-n2: &invite
    image: ringfort
    # At a second `up` the machine is a member already, and n1 alone could not make an invite.
    command: ["invite", "--save", "/join/n2", "--if-missing"]
    volumes: ["n1:/data", "join:/join"]
    depends_on: { n1: { condition: service_healthy } }
  invite-n3:
    <<: *invite
    command: ["invite", "--save", "/join/n3", "--if-missing"]
  n2:
    <<: *machine
    hostname: n2
    command: ["run", "--join", "@/join/n2"]
    ports: ["7482:7480"]
    volumes: ["n2:/data", "join:/join"]
    depends_on: { invite-n2: { condition: service_completed_successfully } }
  n3:
    <<: *machine
    hostname: n3
    command: ["run", "--join", "@/join/n3"]
    ports: ["7483:7480"]
    volumes: ["n3:/data", "join:/join"]
    depends_on: { invite-n3: { condition: service_completed_successfully } }

volumes: { n1: , n2: , n3: , join: }
