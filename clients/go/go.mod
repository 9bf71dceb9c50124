module regent.example/regent

go 1.24
