-- Large checkpoints, stored as deltas (Rule 38). While a run's checkpoint is in handover.deltas, its
-- column `state` is empty. Read a state with handover.whole_state. To replace it, set the column.
--
-- A run's row 0 has a whole checkpoint, and each later row has the new bytes of the next one. Each
-- row describes its checkpoint as pieces. Piece i covers `starts[i]` up to `starts[i + 1]`, and
-- `sources[i]` says where its bytes are:
--
--   below 2^32               at this offset of the checkpoint of the row's base
--   (n + 1) * 2^32 + offset  at this offset of `bytes` in row n
--
-- The base of row n is n without its lowest set bit. So a reader follows at most 16 rows, a writer
-- follows one on average, and no byte is written twice until a new row 0 replaces all rows.

-- Takes pieces whose base is row `base`, and makes them independent of all rows above `lowest`.
-- Returns nulls if a row is missing or damaged.
create or replace function handover.resolve_pieces(a_name text, base integer, lowest integer, inout the_starts bigint[], inout the_sources bigint[])
language plpgsql stable as $$
begin
    while base > lowest and the_starts is not null loop
        select array_agg(p.start order by p.start) || the_starts[cardinality(the_starts):], array_agg(p.source order by p.start)
        into the_starts, the_sources
        -- The concatenation reads each array from its TOAST table once, and not for each piece.
        from (select starts || '{}' as starts, sources || '{}' as sources from handover.deltas where name = a_name and number = base offset 0) b,
            unnest(the_starts, the_starts[2:], the_sources) w (start, stop, source),
            lateral (
                select w.start, w.source where w.source >> 32 > 0
                union all
                select w.start + greatest(b.starts[i] - w.source, 0), b.sources[i] + greatest(w.source - b.starts[i], 0)
                from generate_series(width_bucket(w.source, b.starts), width_bucket(w.source + w.stop - w.start - 1, b.starts)) i
                where w.source >> 32 = 0
            ) p
        having count(*) > 0;
        base := case when base = 0 then -1 else base & (base - 1) end;
    end loop;
exception when data_exception then
    the_starts := null;
    the_sources := null;
end $$;

-- The first `len` bytes of the checkpoint in a run's rows, or all of it. Damaged rows give bytes that
-- fail the checkpoint's checksum, and neither a null, which would restart the run, nor an error,
-- which would fail the other requests of the batch.
create or replace function handover.assemble_state(a_name text, len integer) returns bytea
language plpgsql stable set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
begin
    return coalesce((
        select string_agg(piece, '') from (
            select (select substring(bytes from (p.source & 4294967295)::integer + 1 for (p.stop - p.start)::integer)
                from handover.deltas where name = a_name and number = (p.source >> 32)::integer - 1) as piece
            from (select number, size from handover.deltas where name = a_name order by number desc limit 1) newest,
                handover.resolve_pieces(a_name, newest.number, -1, array[0, least(len, newest.size)]::bigint[], '{0}') r,
                unnest(r.the_starts, r.the_starts[2:], r.the_sources) p (start, stop, source)
            order by p.start
        ) pieces
    ), '');
exception when data_exception then
    return '';
end $$;

-- The checkpoint of a row of handover.tasks with this name and state, or its first `len` bytes.
create or replace function handover.whole_state(a_name text, a_state bytea, len integer default null) returns bytea language sql stable as $$
    select case when octet_length(a_state) = 0 then handover.assemble_state(a_name, len)
        when len is null then a_state else substring(a_state for len) end
$$;

-- Stores the checkpoint of a locked run. `delta` has the fields `id`, `starts` and `sources`, in which
-- `literals` stand for row 0, and `base`, the id of the checkpoint before, unless it is whole. Returns the
-- value for the column `state`, or null if the node must send the checkpoint whole.
create or replace function handover.store_delta(a_name text, delta jsonb, literals bytea) returns bytea language plpgsql as $$
declare
    the_starts bigint[] := (delta->>'starts')::bigint[];
    the_sources bigint[] := (delta->>'sources')::bigint[];
    the_size integer := the_starts[cardinality(the_starts)];
    the_number integer := 0;
    the_pieces integer := cardinality(the_sources);
    the_weight bigint := octet_length(literals) + 32 * the_pieces + 128;
begin
    if not delta ? 'base' then
        delete from handover.deltas where name = a_name;
    else
        select number + 1, pieces + the_pieces, weight + the_weight into the_number, the_pieces, the_weight
        from (select number, id, pieces, weight from handover.deltas where name = a_name order by number desc limit 1) newest
        where id = (delta->>'base')::uuid;
        -- These bounds keep the rows' size and a reader's work in proportion to the checkpoint. Without
        -- the constant, a small checkpoint would be rewritten after every few deltas.
        if not found or the_weight > 3::bigint * the_size + 32768 or the_pieces > 65536 then
            return null;
        end if;
        the_sources := array(select source + (source >> 32) * (the_number::bigint << 32) from unnest(the_sources) source);
        select r.the_starts, r.the_sources into the_starts, the_sources
        from handover.resolve_pieces(a_name, the_number - 1, the_number & (the_number - 1), the_starts, the_sources) r;
        if the_starts is null then
            return null;
        end if;
    end if;
    insert into handover.deltas (name, number, id, size, pieces, weight, starts, sources, bytes)
    values (a_name, the_number, (delta->>'id')::uuid, the_size, the_pieces, the_weight, the_starts, the_sources, literals);
    return '';
end $$;

-- Runs when a state is replaced or deleted, by a function or by hand.
create or replace function handover.drop_deltas() returns trigger language plpgsql set enable_seqscan = off set jit = off as $$
begin
    if tg_op = 'TRUNCATE' then
        delete from handover.deltas;
    else
        delete from handover.deltas where name = old.name;
    end if;
    return null;
end $$;
