# Reads the sources for .ci/size. It finds an item's end by its indentation, so they must be formatted.
#
#   size.pl lines SRC...   prints the number of shipped lines in those folders
#   size.pl items          lists the items that the rustdoc of handover shows with all features
use v5.36;

my $TEST_ONLY = qr/#\[cfg\((?:test\)|all\(test,)/;
my $HIDDEN    = qr/doc\((?:hidden|no_inline)\)/;

# By a module's path, such as `handover::flow`: for each name that it defines or imports, { path, public, hidden, module }.
my %modules;

# A file's lines, without comments and blank lines. A literal's further lines become indented placeholders.
sub code ($file) {
    open my $source, '<', $file or die "cannot read $file: $!\n";
    my $text = do { local $/; <$source> };
    $text =~ s{ (//[^\n]* | /\*.*?\*/) | \b[bc]?r(\#*)".*?"\2 | "(?:[^"\\]++|\\.)*+" | '(?:[^'\\]|\\.)' }{
        defined $1 ? '' : $& =~ s/\n\s*/"\n" . ' ' x 200/ger
    }gsex;
    return grep { /\S/ } map { s/\s+$//r } split /\n/, $text;
}

# Removes the first item, statement or attribute from the lines, and returns its lines.
sub take ($lines) {
    my ($indent) = $lines->[0] =~ /^( *)/;
    my $length = 1;
    $length++ while $length < @$lines && $lines->[$length] =~ /^$indent(?:[ )\]}>{]|where\b)/;
    return splice @$lines, 0, $length;
}

# The lines without items that only tests compile, at any depth.
sub without_tests (@lines) {
    my (@kept, @attributes);
    while (@lines) {
        if ($lines[0] =~ /^ *#\[/) {
            push @attributes, take(\@lines);
            next;
        }
        if ("@attributes" =~ $TEST_ONLY) { take(\@lines) } else { push @kept, @attributes, shift @lines }
        @attributes = ();
    }
    return @kept, @attributes;
}

# The single paths of a `use`, such as `a::b` and `a::c as d` for `a::{b, c as d}`.
sub imports ($tree) {
    1 while $tree =~ s{([\w:]*)\{([^{}]*)\}}{ my $prefix = $1; join ',', map { $prefix . s/^\s+//r } grep { /\S/ } split /,/, $2 }e;
    return map { s/::self\b//r } split /,/, $tree;
}

# Records a module's names, and returns the number of lines in the files of its submodules.
sub read_module ($module, $folder, @lines) {
    my ($count, $attributes, $names) = (0, '', $modules{$module} = {});
    while (@lines) {
        my @item = take(\@lines);
        my $text = "@item" =~ s/^ +//r;
        $attributes .= $text, next if $text =~ /^#/;
        my %facts = (public => scalar($text =~ /^pub /), hidden => scalar($attributes =~ $HIDDEN));
        $text =~ s/^pub(?:\([^)]*\))? //;
        if ($text =~ /^use (.*);/) {
            /^(.*?(\w+|\*))(?: as (\w+))?\s*$/ and $names->{ $3 // $2 } //= { %facts, path => $1 } for imports($1);
        } elsif ($text =~ /^mod (\w+)(;)?/) {
            my ($name, $has_file) = ($1, $2);
            $names->{$name} = { %facts, module => 1 };
            $count += $has_file
                ? read_file("${module}::$name", "$folder/$name", -f "$folder/$name.rs" ? "$folder/$name.rs" : "$folder/$name/mod.rs")
                : read_module("${module}::$name", "$folder/$name", @item[1 .. $#item - 1]);
        } elsif ($text =~ /^(?:(?:const |async )*fn|struct|enum|union|trait|type|const|static) (\w+)/) {
            $names->{$1} = {%facts} unless $names->{$1} && $names->{$1}{module};
        } elsif ($attributes =~ /macro_export/ && $text =~ /^macro_rules! (\w+)/) {
            my $name = "$1!";
            $modules{ $module =~ s/::.*//r }{$name} = { %facts, public => 1 };
        }
        $attributes = '';
    }
    return $count;
}

sub read_file ($module, $folder, $file) {
    my @lines = without_tests(code($file));
    return @lines + read_module($module, $folder, @lines);
}

# Follows imports to a definition. Returns its path, and whether it is hidden. A name that a macro defines stays as it is.
sub resolve ($module, $path) {
    my ($first, @rest) = split /::/, $path;
    my ($found, $hidden) = $first eq 'crate' ? $module =~ s/::.*//r
        : $first eq 'self' ? $module
        : $first eq 'super' ? $module =~ s/::\w+$//r
        : $modules{$first} ? $first
        : do {
            my $name = $modules{$module} && $modules{$module}{$first};
            $name && $name->{path} && $name->{path} ne $first ? resolve($module, $name->{path}) : ("${module}::$first", $name && $name->{hidden});
        };
    return @rest ? resolve($found, join '::', @rest) : ($found, $hidden);
}

# The definitions that the documentation of a module and of its submodules shows, each with a path.
sub shown ($module, $path) {
    my %items;
    for my $name (sort keys $modules{$module}->%*) {
        my $facts = $modules{$module}{$name};
        next if !$facts->{public} || $facts->{hidden};
        die "cannot count the items of `pub use $facts->{path}` in $module\n" if $name eq '*';
        my ($found, $hidden) = resolve($module, $name);
        %items = (%items, $modules{$found} ? shown($found, "${path}::$name") : ($found => "${path}::$name")) unless $hidden;
    }
    return %items;
}

my ($figure, @folders) = @ARGV;
if ($figure eq 'lines') {
    my $count = 0;
    for my $folder (@folders) {
        my @roots = grep { -f } "$folder/lib.rs", "$folder/main.rs", glob "$folder/bin/*.rs";
        @roots or die "found no crate in $folder\n";
        $count += read_file($_, s{/[^/]*$}{}r, $_) for @roots;
    }
    say $count;
} else {
    read_file('handover', 'src', 'src/lib.rs');
    read_file('handover_core', 'core/src', 'core/src/lib.rs');
    my %items = shown('handover', 'handover');
    say for sort values %items;
}
