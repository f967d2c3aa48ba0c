services:
  included:
    image: included
    label_file: literal.env
    volumes: ["./files:/files", "..:${PARENT:-/parent}"]
