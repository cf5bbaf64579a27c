---
argument_specs:
  main:
    short_description: Install the blockd package
    options:
      blockd_package_file:
        description: Path of the package on the controller. Its name must have the form blockd_VERSION_ARCHITECTURE.deb.
        type: path
        required: true
