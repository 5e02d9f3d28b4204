-- Dismissed failures. Each end of a run clears the column `dismissed`.

-- Dismisses the failures that ended at these times. A run that has failed again since is skipped.
-- The retention of a kept failure begins now.
create or replace function handover.dismiss_runs(
    names text[], runs uuid[], ends bigint[], seen bigint, out changed integer, out locked integer
) language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
begin
    perform handover.begin_command(seen);
    select array_agg(f.name) filter (
            where t.run = f.run and t.stage = 'failed' and t.ended_ms is not distinct from f.ended_ms and not t.dismissed and t.undo is null),
        count(*) filter (where t.run is null and f.run = (select run from handover.tasks where name = f.name collate "C"))
    into names, locked
    from unnest(names, runs, ends) f (name, run, ended_ms) left join lateral (
        select run, stage, ended_ms, dismissed, undo from handover.tasks where name = f.name collate "C" for no key update skip locked
    ) t on true;
    update handover.tasks set dismissed = true,
        delete_after = case when handover.keeps_failures(kind) then greatest(delete_after, now() + interval '7 days') else delete_after end
    where name = any (names);
    get diagnostics changed = row_count;
end $$;
